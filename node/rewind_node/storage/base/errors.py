"""Storage errors and their exit codes.

    StorageError
    ├── AppendOrderError         an append that does not continue its table; nothing was written
    ├── DefragmentationError     a defragmentation was abandoned; the database is unchanged
    │   ├── CorruptKeyError      the same because a table's keys are out of order
    │   └── NoRoomError          the same because the disk has no room for a second copy
    ├── StorageFailedError       the disk or the file system failed; the process exits without replying
    │   └── StorageFullError     the same because the disk is full
    ├── DataDirectoryInUseError  another process holds the data directory, or a copy of it
    └── UnknownFormatError       a newer version of the program wrote the data, or a build before the first release

Corrupt data raises `rewind_cluster.errors.DamagedError` instead: that replica is repaired and the node keeps running.
`NotCachedError` is no failure, and never leaves `PageCache.attempt`.
"""

import errno
from pathlib import Path
from typing import ClassVar

from rewind_cluster.util.formatting import format_bytes
from rewind_node.storage.base.disk_reserve import DISK_RESERVE_BYTES_MAX, DiskReserve

FULL_CODES = frozenset({errno.ENOSPC, errno.EDQUOT, errno.EFBIG})  # The error numbers that mean a full disk.
RESTORE = 'keep the directory, and see "A node does not start" in the runbook'


class NotCachedError(Exception):
    """A lookup within an attempt would wait for the disk; see `page_cache`. The row is *not* missing or corrupt."""


class StorageError(Exception):
    """Base of all storage errors. `exit_code` is the process's exit code if the error is fatal."""

    exit_code: ClassVar[int] = 7


class AppendOrderError(StorageError):
    """Appended keys are not ascending, or not above the table's last key. It is *not* a failure of the disk."""


class DefragmentationError(StorageError):
    """A defragmentation was abandoned, and its new file deleted. It is *not* fatal: the database is unchanged."""


class CorruptKeyError(DefragmentationError):
    """The two adjacent `rows` of `table` are out of order, so one of them has a corrupt key."""

    def __init__(self, table: str, rows: list[tuple[bytes, bytes]]) -> None:
        super().__init__(f"the keys {rows[0][0].hex()} and {rows[1][0].hex()} of table {table} are out of order")
        self.table = table
        self.rows = rows


class NoRoomError(DefragmentationError):
    """The disk has no room for a second copy of the data. It is *not* full: appends may still fit."""


class StorageFailedError(StorageError):
    """The disk or the file system failed. What was not committed is lost, and a later commit must not be trusted."""


class StorageFullError(StorageFailedError):
    """The disk is full. It is *not* about LMDB's memory map, which the engine enlarges when needed."""


class DataDirectoryInUseError(StorageError):
    """Another process holds the lock of the data directory, or runs as the same node on a copy of it."""

    exit_code = 4


class UnknownFormatError(StorageError):
    """The data has a format that this program does not know. It is *not* corruption, and nothing was changed."""

    exit_code = 6


def disk_failure(error: OSError, path: Path) -> StorageFailedError:
    """Translate the error of a write to `path`: a full disk, or another failure."""
    if error.errno in FULL_CODES:
        return disk_full(path, str(error.strerror))
    return StorageFailedError(
        f"storage in {path} failed: {error.strerror}; check the disk and the permissions, then start again"
    )


def disk_full(path: Path, reason: str, pending_bytes: int = 0) -> StorageFullError:
    """Return the error for a full disk, with the room in which the node starts and can delete."""
    try:
        reserve_bytes = DiskReserve(path).reserve_bytes()
    except OSError:
        reserve_bytes = DISK_RESERVE_BYTES_MAX
    needed = format_bytes(reserve_bytes + pending_bytes)
    return StorageFullError(f"the disk of {path} is full: {reason}; make {needed} free on it, and start again")
