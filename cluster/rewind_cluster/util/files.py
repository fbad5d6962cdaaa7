"""Files: checks of paths and of small files that a program reads again when they change, and the sync of names.

`Path.exists`, `is_dir`, `is_file` and `glob` take a missing permission or a failing disk for absence. Where absence
changes a result, use the checks here, which raise `OSError` if they cannot know.
"""

import errno
import os
import stat
from pathlib import Path

FILE_BYTES_MAX = 1024 * 1024  # several times a bundle of all public root certificates


def exists(path: Path) -> bool:
    """Return whether a path names anything, even a link that leads nowhere."""
    return bool(_mode(path, follow_symlinks=False))


def is_directory(path: Path) -> bool:
    """Return whether a path leads to a folder."""
    return stat.S_ISDIR(_mode(path))


def is_regular_file(path: Path) -> bool:
    """Return whether a path leads to a file."""
    return stat.S_ISREG(_mode(path))


def _mode(path: Path, *, follow_symlinks: bool = True) -> int:
    try:
        return path.stat(follow_symlinks=follow_symlinks).st_mode
    except OSError as error:
        if error.errno in (errno.ENOENT, errno.ENOTDIR, errno.ELOOP):
            return 0
        raise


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


def sync_directory(folder: Path) -> None:
    """Make the names in a folder outlast a power cut, where the system and the file system can do that."""
    if os.name != "posix":  # Windows cannot open a directory.
        return
    descriptor = os.open(folder, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    except OSError as error:
        if error.errno not in (errno.EINVAL, errno.ENOTSUP):  # Some network file systems have no such call.
            raise
    finally:
        os.close(descriptor)
