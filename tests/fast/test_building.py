"""Rewind installs and runs without a matching native module."""

import os
import re
import runpy
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace
from zipfile import ZipFile

import pytest

from rewind_cluster import fast
from rewind_node.storage.base.compression import dictionary

ROOT = Path(__file__).parents[2]


def build_wheel(directory: Path, **environment: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "hatchling", "build", "--target", "wheel", "--directory", str(directory)]
    return subprocess.run(command, cwd=ROOT, env=os.environ | environment, capture_output=True, text=True, check=False)


def test_without_a_compiler_a_wheel_is_pure_python_with_one_warning(tmp_path: Path) -> None:
    built = build_wheel(tmp_path, CC=str(tmp_path / "no-compiler"))

    (wheel,) = tmp_path.glob("*-py3-none-any.whl")
    with ZipFile(wheel) as files:
        assert not [name for name in files.namelist() if name.endswith(".so")]
        assert files.read("rewind_node/storage/base/rows.zdict") == dictionary()
    assert built.stderr.count("goes without its native module") == 1


def test_the_build_fails_if_the_native_module_is_required_and_cannot_be_compiled(tmp_path: Path) -> None:
    built = build_wheel(tmp_path, CC=str(tmp_path / "no-compiler"), REWIND_BUILD_NATIVE="1")

    assert built.returncode != 0
    assert "needs a C compiler" in built.stderr
    assert not list(tmp_path.iterdir())


def test_cflags_override_the_default_options_of_the_compiler(tmp_path, monkeypatch):
    build, commands = runpy.run_path(str(ROOT / "cluster/build_fast.py"))["build"], []

    def run(*command):
        commands.append(command)
        command[-1].touch()

    monkeypatch.setitem(build.__globals__, "_run", run)
    monkeypatch.setenv("CFLAGS", "-O0 '-I/with space'")

    build(tmp_path)

    assert commands[-1].index("-O2") < commands[-1].index("-O0") < commands[-1].index("-I/with space")


def test_the_module_needs_no_newer_glibc_than_the_wheels_promise(native) -> None:
    needed = re.findall(rb"\0GLIBC_2\.(\d+)", Path(native.__file__).read_bytes())

    assert max(map(int, needed)) <= 17


@pytest.mark.parametrize("changed", [False, True])
def test_a_module_is_used_only_with_the_sources_it_was_built_from(monkeypatch: pytest.MonkeyPatch, changed) -> None:
    built = SimpleNamespace(built_from=lambda: fast.sources_checksum() + changed)
    monkeypatch.setitem(sys.modules, "rewind_cluster.fast._fast", built)

    assert fast._load() is (None if changed else built)
