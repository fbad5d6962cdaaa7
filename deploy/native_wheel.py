"""Builds the wheel with the native module for one Python and this machine's architecture, and tries it.

Each Python has a wheel of its own, because the stable ABI (abi3) costs appends and reads 5 to 30 % more instructions.
"""

import argparse
import os
import platform
import shutil
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

ROOT = Path(__file__).resolve().parents[1]
OLDEST_PLATFORM = "manylinux_2_28"  # auditwheel refuses a module that needs a newer glibc, and adds older tags.
# An interpreter's own command for linking may name its directory, in which users' machines would then seek libraries.
BUILD_VARIABLES = {"REWIND_BUILD_NATIVE": "1", "CFLAGS": "", "LDSHARED": "cc -shared -Wl,-z,relro"}
LOADS = "from rewind_cluster.fast import NATIVE; assert NATIVE, 'the native module does not load'"


def build(python: str, output: Path) -> None:
    """Put the wheel into `output`, if its module loads. Raises `CalledProcessError`."""
    with TemporaryDirectory() as scratch:
        environment, built, repaired = (Path(scratch, name) for name in ("venv", "built", "repaired"))
        isolated = environment / "bin/python", "-I"
        _run(python, "-m", "venv", environment)
        _run(*isolated, "-m", "pip", "wheel", "--no-deps", "--wheel-dir", built, ROOT)
        tag = f"{OLDEST_PLATFORM}_{platform.machine()}"
        _run(sys.executable, "-m", "auditwheel", "repair", "--plat", tag, "--wheel-dir", repaired, *built.iterdir())
        (wheel,) = repaired.iterdir()
        _run(*isolated, "-m", "pip", "install", "--no-compile", wheel)
        _run(*isolated, "-c", LOADS)
        output.mkdir(parents=True, exist_ok=True)
        shutil.copy(wheel, output)


def _run(*command: str | Path) -> None:
    subprocess.run([*map(str, command)], env=os.environ | BUILD_VARIABLES, check=True)  # noqa: S603 - our own words


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("output", type=Path, help="the folder for the wheel")
    parser.add_argument("--python", default=sys.executable, help="the interpreter, by default this one")
    try:
        build(**vars(parser.parse_args()))
    except (OSError, subprocess.CalledProcessError) as error:
        sys.exit(f"the wheel was not built: {error}")
