"""Programs for Windows, run by Wine in a prefix from `make_windows.sh`.

Wine turns a SIGINT into the console's Ctrl-C: as on Windows, a new thread runs the program's handler.
"""

import os
import signal
import subprocess
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Self

from waiting import until

LIMIT_S = 240.0  # A program starts slowly under Wine, and other steps of CI take the cores.
# Without a whole path, Wine would start a program through another one, which would get the signals.
PROGRAMS = {
    "cmd": r"C:\windows\system32\cmd.exe",
    "python": r"C:\Python\python.exe",
    "rewind": r"C:\Python\Scripts\rewind.exe",
    "rewind-node": r"C:\Python\Scripts\rewind-node.exe",
}


def windows_path(path: Path) -> str:
    return "Z:" + str(path).replace("/", "\\")


def _environment() -> dict[str, str]:
    return {name: value for name, value in os.environ.items() if not name.startswith(("PYTHON", "PYTEST"))} | {
        "WINEDEBUG": "-all",
        "WINEDLLOVERRIDES": "mscoree,mshtml,winemenubuilder.exe=",
        "WINEPATH": r"C:\Python;C:\Python\Scripts",
        "LC_ALL": "C.UTF-8",
        "PYTHONUNBUFFERED": "1",
    }


@contextmanager
def running_wine() -> Iterator[None]:
    """Keep the services of the prefix in `WINEPREFIX` running, and then end them with all of its programs."""
    assert Path(os.environ["WINEPREFIX"], "drive_c/Python").is_dir(), "run `tox -e windows`"
    # The services inherit the pipes of the first program, so that one has none.
    quiet = {
        "env": _environment(),
        "stdin": subprocess.DEVNULL,
        "stdout": subprocess.DEVNULL,
        "stderr": subprocess.DEVNULL,
    }
    try:
        for command in (["wineserver", f"--persistent={LIMIT_S:.0f}"], ["wine", PROGRAMS["cmd"], "/c", "exit"]):
            subprocess.run(command, check=True, **quiet)
        yield
    finally:
        subprocess.run(["wineserver", "--kill"], check=False)  # noqa: S607 - from the PATH


class WindowsProgram:
    """A running program, such as `WindowsProgram("rewind", "status")`. Both of its outputs go to `lines`."""

    def __init__(self, name: str, *words: Any, cwd: Path | None = None, **variables: str) -> None:
        self.lines: list[str] = []
        self.process = subprocess.Popen(
            ["wine", PROGRAMS[name], *(windows_path(word) if isinstance(word, Path) else str(word) for word in words)],  # noqa: S607
            env=_environment() | variables,
            cwd=cwd,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
        )
        self._reader = threading.Thread(target=self._read, daemon=True)
        self._reader.start()

    def _read(self) -> None:
        with self.process.stdout as output:
            for line in output:
                self.lines.append(line.decode("cp1252", "replace").rstrip("\r\n"))

    @property
    def output(self) -> str:
        return "".join(f"{line}\n" for line in self.lines)

    def expect(self, text: str, limit_s: float = LIMIT_S) -> None:
        """Wait for a line with this text, and fail at once if the program ends without one."""
        until(
            lambda: text in self.output or self.process.poll() is not None,
            lambda: f"{text!r} follows\n{self.output}",
            limit_s=limit_s,
            poll_s=0.02,
        )
        if text not in self.output:
            self._reader.join(LIMIT_S)
        assert text in self.output, self.output

    def say(self, line: str) -> None:
        self.process.stdin.write(f"{line}\n".encode())
        self.process.stdin.flush()

    def press_ctrl_c(self) -> None:
        self.process.send_signal(signal.SIGINT)

    def end(self) -> int:
        """Wait for the end of the program and its output, and return its exit code."""
        until(lambda: self.process.poll() is not None, lambda: f"it ends after\n{self.output}", limit_s=LIMIT_S)
        self._reader.join(LIMIT_S)
        return self.process.returncode

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.process.kill()
        self.process.wait()
        self.process.stdin.close()


def run_on_windows(*words: Any, code: int = 0, **named: Any) -> str:
    """Run a program to its end, check its exit code, and return its output."""
    with WindowsProgram(*words, **named) as program:
        assert program.end() == code, program.output
        return program.output
