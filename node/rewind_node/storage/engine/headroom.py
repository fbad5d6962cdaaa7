"""The headroom: disk blocks that are allocated beyond the end of LMDB's file, so that no other program can take them.

LMDB needs new pages for the commits that only the journal has, at the latest when the node stops or starts. With the
headroom it gets them even if another file has taken the last byte of the file system.

The file's size does not change, so no reader of the file notices. Where the file system cannot allocate ahead, or
copies on write, there is no such protection, and neither is there on macOS.

XFS allocates ahead by itself, so there the node gives back what exceeds the headroom.
"""

import ctypes
import mmap
import os
import sys
from contextlib import suppress
from pathlib import Path

from rewind_node.storage.base.disk_reserve import DiskReserve, open_for_measuring

HEADROOM_BYTES = 4 << 20  # LMDB needs 1 to 4 MiB for the changes in a full journal.
RENEWAL_SHARE = 7  # A renewal leaves a seventh of the reserve, which lies between `EXHAUSTED_SHARE` and `GROWTH_SHARE`.
SURPLUS_BYTES_MAX = 1 << 20  # The file's list of extents grows too, which should rarely cause a truncation.
FALLOC_FL_KEEP_SIZE = 1  # of <linux/falloc.h>. Python has only `posix_fallocate`, which would lengthen the file.
BTRFS_SUPER_MAGIC, XFS_SUPER_MAGIC = 0x9123683E, 0x58465342  # of <linux/magic.h>
BLOCK_BYTES = 512  # the unit of `st_blocks`
IS_LINUX = sys.platform == "linux"

if IS_LINUX:
    _libc = ctypes.CDLL(None)
    _fallocate = getattr(_libc, "fallocate64", None) or _libc.fallocate  # musl has only the latter, with 64 bits.
    _fallocate.argtypes = ctypes.c_int, ctypes.c_int, ctypes.c_int64, ctypes.c_int64


class Headroom:
    """The headroom of one file."""

    def __init__(self, file: Path) -> None:
        self._descriptor = os.open(file, os.O_WRONLY)
        self._folder = open_for_measuring(file.parent)  # Only a folder reports the space of a project quota.
        self._reserve = DiskReserve(self._folder)
        self._file_system = _file_system_type(self._descriptor) if IS_LINUX else None
        # btrfs would gain nothing, and does not compress what is written into allocated blocks.
        self._size_bytes = 0 if self._file_system in (None, BTRFS_SUPER_MAGIC) else HEADROOM_BYTES
        self._extent_list_bytes = 0  # `st_blocks` includes these, as far as a truncation has shown.
        self._reached_bytes = self._held_bytes()  # the largest headroom so far

    def _held_bytes(self) -> int:
        status = os.fstat(self._descriptor)
        return max(0, status.st_blocks * BLOCK_BYTES - status.st_size - self._extent_list_bytes)

    def growth_bytes(self) -> int:
        """Return by how much the file can grow: its headroom, and the free space of the file system."""
        return self._held_bytes() + self._reserve.free_bytes()

    def renew(self) -> None:
        """Allocate what the file's growth has used up, in part if need be.

        A new headroom leaves half of the disk reserve, for deletions. What the file has once had is renewed for as long
        as a follower stores entries, because these would otherwise use it up.
        """
        file_bytes = os.fstat(self._descriptor).st_size
        if self._file_system == XFS_SUPER_MAGIC and self._held_bytes() > HEADROOM_BYTES + SURPLUS_BYTES_MAX:
            # XFS allocates ahead for a growing file, and keeps those blocks if `fallocate` was ever called on it.
            with suppress(OSError):
                os.ftruncate(self._descriptor, file_bytes)
                self._extent_list_bytes += self._held_bytes()
                # The headroom went with them, and a full disk would not allow its renewal below.
                _fallocate(self._descriptor, FALLOC_FL_KEEP_SIZE, file_bytes, self._size_bytes)
        held_bytes, space = self._held_bytes(), self._reserve.measure()
        room = held_bytes + space.free_bytes
        renewed = min(self._reached_bytes, room - space.reserve_bytes // RENEWAL_SHARE)
        size = min(self._size_bytes, max(renewed, room - space.reserve_bytes // 2))
        size -= size % mmap.PAGESIZE
        if size > held_bytes:
            self._reached_bytes = max(self._reached_bytes, size)
            _fallocate(self._descriptor, FALLOC_FL_KEEP_SIZE, file_bytes, size)  # A failure is harmless.
            if os.fstat(self._descriptor).st_size > file_bytes:
                self._size_bytes = 0  # The file system ignores the flag, so each renewal would lengthen the file.

    def close(self) -> None:
        """Close the file. The headroom stays allocated."""
        if self._descriptor >= 0:
            os.close(self._descriptor)
            os.close(self._folder)
            self._descriptor = -1


def _file_system_type(descriptor: int) -> int:
    fields = (ctypes.c_ulong * 64)()  # more than a `struct statfs`, which begins with the type
    _libc.fstatfs(descriptor, fields)
    return int(fields[0]) & 0xFFFFFFFF
