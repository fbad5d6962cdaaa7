"""Clock faults for a running node: a small preloaded library, and the file that controls it.

The library is compiled for each run from `clock_shim.c`, which documents the file's layout. Only the speed of the
monotonic clock changes, so it never jumps or goes back.
"""

import mmap
import shutil
import struct
import subprocess
import sys
import time
from pathlib import Path

from chaos.commands import CommandError
from chaos.shims import compile_shim

VERSION = struct.Struct("=q")
LAYOUT = struct.Struct("=qqqq")
RIGHT = 1000  # thousandths


class Clock:
    """One node's clocks."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._version = 0
        self._wall_ns = 0
        self._speed = RIGHT
        self._anchor_ns = self._shown_ns = time.monotonic_ns()
        path.write_bytes(bytes(VERSION.size + LAYOUT.size))
        with path.open("r+b") as file:
            self._mapped = mmap.mmap(file.fileno(), VERSION.size + LAYOUT.size)
        self._write()

    def _write(self) -> None:
        """Write all fields as a seqlock does: the version is odd meanwhile, so that no reader uses half an update."""
        self._mapped[: VERSION.size] = VERSION.pack(self._version + 1)
        self._mapped[VERSION.size :] = LAYOUT.pack(self._wall_ns, self._speed, self._anchor_ns, self._shown_ns)
        self._version += 2
        self._mapped[: VERSION.size] = VERSION.pack(self._version)

    def set_wall(self, ahead_s: float) -> None:
        """Set the wall clock ahead of the true time."""
        self._wall_ns = int(ahead_s * 1e9)
        self._write()

    def set_speed(self, thousandths: int) -> None:
        """Change the speed of the monotonic clock from now on."""
        now_ns = time.monotonic_ns()
        self._shown_ns += (now_ns - self._anchor_ns) * self._speed // RIGHT
        self._anchor_ns, self._speed = now_ns, thousandths
        self._write()

    def environment(self, shim: Path) -> dict[str, str]:
        """Return the environment variables that give a process these clocks."""
        return {"LD_PRELOAD": str(shim), "CHAOS_CLOCK": str(self.path)}


def why_unavailable(directory: Path) -> str:
    """Try a clock fault in a directory. Return why it does not work on this machine, or ""."""
    if shutil.which("gcc") is None:
        return "gcc is not installed"
    try:
        clock = Clock(directory / "try.clock")
        clock.set_wall(1e6)
        environment = clock.environment(compile_shim("clock", directory))
    except CommandError as error:
        return str(error)
    asked = [sys.executable, "-I", "-c", "import time; print(time.time())"]
    output = subprocess.run(asked, env=environment, capture_output=True, text=True, check=False).stdout
    ahead_s = float(output or 0) - time.time()
    return "" if ahead_s > 1e6 - 60 else "a preloaded library has no effect on Python's clocks"
