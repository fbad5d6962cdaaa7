"""`python parent_death.py PID PROGRAM ARGUMENT…`: execs a program that the kernel kills when its parent, PID, dies.

Even a parent that is killed with `kill -9` then leaves no orphans. The setting (`prctl(2)`, PR_SET_PDEATHSIG) survives
`execve`. It is made in a separate program, because running Python between fork and exec is unsafe if the parent has
threads. Two pitfalls: the kernel watches the parent's *thread*, so start children from one that lives as long as they
should; and the parent can die before `prctl` is called, so its ID is checked afterwards.

macOS has no such setting. There the first argument is `--watch`, and a forked process watches the parent instead.
"""

import ctypes
import os
import signal
import sys
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

PR_SET_PDEATHSIG = 1
WATCH = "--watch"
WATCH_INTERVAL_S = 0.2


def dying_with_this_process(command: Sequence[str]) -> list[str]:
    """Wrap `command`, whose program is an absolute path, so that it dies with the calling process."""
    flags = [] if sys.platform == "linux" else [WATCH]
    return [sys.executable, "-I", "-S", str(Path(__file__).resolve()), *flags, str(os.getpid()), *command]


def _fork_watcher(parent: int) -> None:
    """Fork a process that kills this one when `parent` is gone, and that ends with this one."""
    program = os.getpid()
    if os.fork():
        return
    try:
        os.closerange(0, 3)  # Whoever reads the program's output must see its end.
        with suppress(OSError):
            while os.getppid() == program:
                os.kill(parent, 0)  # This only checks that the process exists.
                time.sleep(WATCH_INTERVAL_S)
        if os.getppid() == program:
            os.kill(program, signal.SIGKILL)
    finally:
        os._exit(0)


def main() -> None:
    """Set the parent-death signal, then exec the program."""
    first = 2 if sys.argv[1] == WATCH else 1
    parent, program = int(sys.argv[first]), sys.argv[first + 1 :]
    if sys.argv[1] == WATCH:
        _fork_watcher(parent)
    elif ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0) != 0:
        sys.exit("rewind-node: the kernel does not offer PR_SET_PDEATHSIG; run on Linux")
    if os.getppid() != parent:
        os.kill(os.getpid(), signal.SIGKILL)
    os.execv(program[0], program)  # noqa: S606 - that is what this file is for


if __name__ == "__main__":
    main()
