"""Files that a running node reads again when they change: its key, its certificate and its configuration.

The node's loop does the polling, so an unchanged file costs one `stat`, and only regular files of a bounded size are
opened: a pipe would block the loop.
"""

import stat
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Generic, TypeVar

from rewind_node.exits import UsageError

FILE_BYTES_MAX = 1024 * 1024  # several times a bundle of all public root certificates
RETRY_POLLS = 10  # a failed read is retried after this many polls, because `stat` may not show that its cause is gone

T = TypeVar("T")


def file_stamp(path: Path) -> tuple[int, ...]:
    """Return a value that changes when a file is written, replaced or made readable, or when a link is redirected."""
    try:
        found = path.stat()
    except OSError:
        return ()
    return found.st_ino, found.st_size, found.st_ctime_ns


class WatchedFiles(Generic[T]):
    """The last `value` that `read` returned for some files. `error` says why they are unusable now, if they are."""

    def __init__(self, paths: Sequence[Path], read: Callable[[], T]) -> None:
        self.paths = tuple(paths)
        self._read = read
        self._stamps: list[tuple[int, ...]] | None = None
        self._polls = 0
        self.value: T | None = None
        self.error = ""

    def poll(self) -> None:
        """Read the files again if they have changed."""
        stamps = [file_stamp(path) for path in self.paths]
        self._polls += 1
        if stamps == self._stamps and (not self.error or self._polls < RETRY_POLLS):
            return
        self._stamps, self._polls = stamps, 0
        try:
            for path in self.paths:
                check_regular(path)
            self.value, self.error = self._read(), ""
        except UsageError as error:
            self.error = error.message


def check_regular(path: Path) -> None:
    """Raise `UsageError` for a file that could block its reader, or fill its memory."""
    try:
        found = path.stat()
    except OSError:
        return  # the function that reads the file reports this error
    if not stat.S_ISREG(found.st_mode):
        raise UsageError(f"{path} is not a regular file")
    if found.st_size > FILE_BYTES_MAX:
        raise UsageError(f"{path} has {found.st_size:,} bytes, too many for such a file")
