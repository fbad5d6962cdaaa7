"""The headroom: disk blocks that are allocated beyond the end of LMDB's file, so that no other program can take them.

LMDB needs new pages for the commits that only the journal has, at the latest when the node stops or starts. With the
headroom it gets them even if another file has taken the last byte of the file system.

The file's size does not change, so no reader of the file notices. Where the file system cannot allocate ahead, or
copies on write, there is no such protection.
"""

import ctypes
import os
from pathlib import Path

from rewind_node.storage.base.disk_reserve import DiskReserve

HEADROOM_BYTES = 4 << 20  # LMDB needs 1 to 4 MiB for the changes in a full journal.
FALLOC_FL_KEEP_SIZE = 1  # of <linux/falloc.h>. Python has only `posix_fallocate`, which would lengthen the file.
BTRFS_SUPER_MAGIC = 0x9123683E  # of <linux/magic.h>
BLOCK_BYTES = 512  # the unit of `st_blocks`

_libc = ctypes.CDLL(None)
_fallocate = getattr(_libc, "fallocate64", None) or _libc.fallocate  # musl has only the latter, with 64 bits.
_fallocate.argtypes = ctypes.c_int, ctypes.c_int, ctypes.c_int64, ctypes.c_int64


class Headroom:
    """The headroom of one file."""

    def __init__(self, file: Path) -> None:
        self._descriptor = os.open(file, os.O_WRONLY)
        self._reserve = DiskReserve(self._descriptor)
        # btrfs would gain nothing, and does not compress what is written into allocated blocks.
        self._size_bytes = 0 if _file_system_type(self._descriptor) == BTRFS_SUPER_MAGIC else HEADROOM_BYTES

    def growth_bytes(self) -> int:
        """Return by how much the file can grow: its headroom, and the free space of the file system."""
        return _allocated_beyond_end(os.fstat(self._descriptor)) + self._reserve.free_bytes()

    def renew(self) -> None:
        """Allocate what the file's growth has used up, unless less than half of the disk reserve would be left."""
        status = os.fstat(self._descriptor)
        missing_bytes = self._size_bytes - _allocated_beyond_end(status)
        if 0 < missing_bytes <= self._reserve.free_bytes() - self._reserve.reserve_bytes() // 2:
            _fallocate(self._descriptor, FALLOC_FL_KEEP_SIZE, status.st_size, HEADROOM_BYTES)  # A failure is harmless.
            if os.fstat(self._descriptor).st_size > status.st_size:
                self._size_bytes = 0  # The file system ignores the flag, so each renewal would lengthen the file.

    def close(self) -> None:
        """Close the file. The headroom stays allocated."""
        if self._descriptor >= 0:
            os.close(self._descriptor)
            self._descriptor = -1


def _file_system_type(descriptor: int) -> int:
    fields = (ctypes.c_ulong * 64)()  # more than a `struct statfs`, which begins with the type
    _libc.fstatfs(descriptor, fields)
    return int(fields[0]) & 0xFFFFFFFF


def _allocated_beyond_end(status: os.stat_result) -> int:
    return max(0, status.st_blocks * BLOCK_BYTES - status.st_size)
