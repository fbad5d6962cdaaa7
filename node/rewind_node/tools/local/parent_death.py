"""`python parent_death.py PID PROGRAM ARGUMENT…`: execs a program that the kernel kills when its parent, PID, dies.

Even a parent that is killed with `kill -9` then leaves no orphans. The setting (`prctl(2)`, PR_SET_PDEATHSIG) survives
`execve`. It is made in a separate program, because running Python between fork and exec is unsafe if the parent has
threads. Two pitfalls: the kernel watches the parent's *thread*, so start children from one that lives as long as they
should; and the parent can die before `prctl` is called, so its ID is checked afterwards.
"""

import ctypes
import os
import signal
import sys
from collections.abc import Sequence
from pathlib import Path

PR_SET_PDEATHSIG = 1


def dying_with_this_process(command: Sequence[str]) -> list[str]:
    """Wrap `command`, whose program is an absolute path, so that it dies with the calling process."""
    return [sys.executable, "-I", "-S", str(Path(__file__).resolve()), str(os.getpid()), *command]


def main() -> None:
    """Set the parent-death signal, then exec the program."""
    parent, program = int(sys.argv[1]), sys.argv[2:]
    if ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0) != 0:
        sys.exit("rewind-node: the kernel does not offer PR_SET_PDEATHSIG; run on Linux")
    if os.getppid() != parent:
        os.kill(os.getpid(), signal.SIGKILL)
    os.execv(program[0], program)  # noqa: S606 - that is what this file is for


if __name__ == "__main__":
    main()
