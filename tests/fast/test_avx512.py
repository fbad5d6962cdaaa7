"""ZeroMQ's encryption does without AVX-512 where that would slow the processor down."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from rewind_cluster.fast import NATIVE


def has_early_avx512():
    flags = Path("/proc/cpuinfo").read_text().split()
    return "avx512f" in flags and "avx512_vbmi2" not in flags


def is_libsodium_answered_by_rewind(program):
    environment = os.environ | {"LD_DEBUG": "bindings"}
    ended = subprocess.run([sys.executable, "-c", program], env=environment, capture_output=True, text=True, check=True)
    return bool(re.search(r"libsodium.* to \S*/_fast\..*sodium_runtime_has_avx512f", ended.stderr))


def test_the_native_module_recognizes_the_processor(native):
    assert native.is_slowed_by_avx512() == has_early_avx512()


@pytest.mark.parametrize(
    "program",
    ["import rewind", "import rewind_node.__main__, rewind_node.cli, rewind_node.server"],
    ids=["client or gateway", "node"],
)
def test_libsodium_is_told_that_there_is_no_avx512_only_where_that_is_slow(program):
    assert is_libsodium_answered_by_rewind(program) == (NATIVE is not None and has_early_avx512())


def test_libsodium_is_told_so_on_any_processor_that_counts_as_slow(native):
    program = f"""
import importlib.util, sys
spec = importlib.util.spec_from_file_location({native.__name__!r}, {native.__file__!r})
spec.loader.exec_module(module := importlib.util.module_from_spec(spec))
module.is_slowed_by_avx512, sys.modules[spec.name] = lambda: True, module
import rewind
"""

    assert is_libsodium_answered_by_rewind(program)


def test_a_libsodium_that_was_loaded_first_stays_as_it_is():
    assert not is_libsodium_answered_by_rewind("import zmq, rewind; zmq.curve_keypair()")


ENCRYPT = """
import ctypes, hashlib, sys
sodium = ctypes.CDLL(sys.modules[zmq.backend.Socket.__module__].__file__)  # A lookup also searches what it needs.
assert sodium.sodium_init() >= 0
for size in range(0, 5000, 61):
    box = ctypes.create_string_buffer(size + 16)
    assert sodium.crypto_secretbox_easy(box, b"m" * size, ctypes.c_ulonglong(size), b"n" * 24, b"k" * 32) == 0
    print(hashlib.sha256(box.raw).hexdigest())
"""


def test_the_encryption_gives_the_same_bytes_with_and_without_avx512():
    without, usual = (
        subprocess.check_output([sys.executable, "-c", f"import {modules}{ENCRYPT}"]).split()
        for modules in ("rewind, zmq", "zmq")
    )

    assert without == usual
    assert len(set(usual)) == len(range(0, 5000, 61))


def test_a_python_without_ctypes_imports_rewind_and_leaves_libsodium_as_it_is():
    assert not is_libsodium_answered_by_rewind("import sys; sys.modules['ctypes'] = None; import rewind")
