"""The disk reserve: free space that appends may not use.

Below it a node refuses appends before replicating them, so that the writes it must still make fit: terms, votes, the
indexes of committed entries, and log entries in flight.

The database file never shrinks, but LMDB reuses the pages that deletions have freed. They count as free space, so a
node accepts appends again after replicas have been moved off it.
"""

import os
from collections.abc import Callable
from pathlib import Path

DISK_RESERVE_SHARE = 20  # a twentieth of the file system: about what an operator can free in an emergency
DISK_RESERVE_BYTES_MIN = 8 << 20  # the largest append, or thousands of turns of votes and index rows
DISK_RESERVE_BYTES_MAX = 256 << 20  # seconds of a busy node's writes; more would only waste space on a large disk
# Free pages do not count on a file system with less than an eighth of the reserve left, because LMDB may have to extend
# its file a little even so: pages that the last commit has freed are not reusable yet.
GROWTH_SHARE = 8


class DiskReserve:
    """Free space of the file system that holds a directory, and inside its database file, against the reserve."""

    def __init__(self, path: Path | int, reusable_bytes: Callable[[], int] = lambda: 0) -> None:
        self._path = path  # or the descriptor of a file there
        self._reusable_bytes = reusable_bytes

    def free_bytes(self) -> int:
        """Return how much this process may still write."""
        status = os.statvfs(self._path)
        free = status.f_bavail * status.f_frsize
        return free if free < self.reserve_bytes() // GROWTH_SHARE else free + self._reusable_bytes()

    def reserve_bytes(self) -> int:
        """Return the size of the reserve on this file system."""
        status = os.statvfs(self._path)
        share = status.f_blocks * status.f_frsize // DISK_RESERVE_SHARE
        return min(max(share, DISK_RESERVE_BYTES_MIN), DISK_RESERVE_BYTES_MAX)

    def is_breached(self) -> bool:
        """Return whether free space is below the reserve: appends are to be refused."""
        return self.free_bytes() < self.reserve_bytes()

    def is_exhausted(self) -> bool:
        """Return whether three quarters of the reserve are used, so that even a leader's entries are refused.

        Until then a follower stores them, because an entry that never commits blocks all later ones, including a new
        leader's first entry, and therefore reads.
        """
        return self.free_bytes() < self.reserve_bytes() // 4
