"""Checks of the small files that a running program reads again when they change, such as keys and certificates."""

import stat
from pathlib import Path

FILE_BYTES_MAX = 1024 * 1024  # several times a bundle of all public root certificates


def file_stamp(path: Path) -> tuple[int, ...]:
    """Return a value that changes when a file is written, replaced or made readable, or when a link is redirected."""
    try:
        found = path.stat()
    except OSError:
        return ()
    return found.st_ino, found.st_size, found.st_ctime_ns


def irregularity(path: Path) -> str | None:
    """Return why a file could block its reader or fill its memory, or None if it cannot."""
    try:
        found = path.stat()
    except OSError:
        return None  # The function that reads the file reports this error.
    if not stat.S_ISREG(found.st_mode):
        return f"{path} is not a regular file"
    if found.st_size > FILE_BYTES_MAX:
        return f"{path} has {found.st_size:,} bytes, too many for such a file"
    return None
