"""Builds the native module `_fast`: into a wheel, or beside its sources for an editable install.

    python cluster/build_fast.py    # in a checkout, after the sources have changed; arguments go to the compiler

If the build fails, the install continues without it and prints why. With REWIND_BUILD_NATIVE=1 that is an error.
CC, CFLAGS and LDSHARED have their usual meanings.
"""

import os
import runpy
import shlex
import shutil
import subprocess
import sys
import sysconfig
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

PACKAGE = "rewind_cluster/fast"
SOURCES = Path(__file__).parent / PACKAGE
LIBRARY = f"_fast{sysconfig.get_config_var('EXT_SUFFIX')}"
NEEDS = "it needs a C compiler (Debian: gcc libc6-dev) and Python's headers"


class NotBuiltError(Exception):
    """The module could not be built."""


def build(directory: Path, *flags: str) -> Path:
    """Build the module into a directory and return its file, or raise `NotBuiltError`. `flags`: the compiler's."""
    if sysconfig.get_config_var("Py_GIL_DISABLED"):
        raise NotBuiltError("it is not used on free-threaded Python")
    linker = os.environ.get("LDSHARED") or sysconfig.get_config_var("LDSHARED") or "cc -shared"
    usual_compiler, *linking = shlex.split(linker)
    compiler = shlex.split(os.environ.get("CC") or usual_compiler)
    headers = Path(sysconfig.get_path("include"))
    if not shutil.which(compiler[0]) or not (headers / "Python.h").exists():
        raise NotBuiltError(NEEDS)
    checksum = runpy.run_path(str(SOURCES / "__init__.py"))["sources_checksum"]()
    options = ["-O2", "-g0", "-fPIC", "-fwrapv", "-DNDEBUG", f"-DSOURCES_CHECKSUM={checksum}u", f"-I{headers}"]
    options += [*shlex.split(os.environ.get("CFLAGS", "")), *flags]
    with TemporaryDirectory(dir=directory) as scratch:
        translated, library = Path(scratch, "_fast.c"), Path(scratch, LIBRARY)
        _run(sys.executable, "-m", "cython", SOURCES / "_fast.pyx", "-o", translated)
        _run(*compiler, *linking, *options, translated, "-o", library)
        return library.replace(directory / LIBRARY)  # a process that runs the old one keeps it


def _run(*command: str | Path) -> None:
    ended = subprocess.run(command, capture_output=True, text=True, errors="replace", check=False)  # noqa: S603 - ours
    if ended.returncode:
        raise NotBuiltError(f"{NEEDS}, and {command[0]} ended with {ended.returncode}\n{ended.stderr}".strip())


class FastHook(BuildHookInterface):
    """The hatchling build hook that compiles the native module."""

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        """Build the module, and have the wheel carry it."""
        self._scratch = TemporaryDirectory()
        is_editable = version == "editable"
        try:
            library = build(SOURCES if is_editable else Path(self._scratch.name))
        except NotBuiltError as error:
            if os.environ.get("REWIND_BUILD_NATIVE") == "1":
                raise
            self.app.display_warning(f"Rewind goes without its native module and will be slower: {error}")
            return
        if not is_editable:
            build_data["force_include"][str(library)] = f"{PACKAGE}/{LIBRARY}"
            build_data.update(pure_python=False, infer_tag=True)

    def finalize(self, *_: object) -> None:
        """Delete the temporary build directory."""
        self._scratch.cleanup()


if __name__ == "__main__":
    try:
        build(SOURCES, *sys.argv[1:])
    except NotBuiltError as error:
        sys.exit(f"the native module was not built: {error}")
