"""The disk reserve: free space that appends may not use.

When free space falls below the reserve, a node refuses appends before replicating them. That leaves room for the writes
that it must still make: terms, votes, the indexes of committed entries, and log entries in flight.

The database file shrinks only with a defragmentation, but LMDB reuses the pages that deletions have freed. They count
as free space, so a node accepts appends again after replicas have been moved off it.

Index rows that are only in memory count as used. Free space is measured after each of LMDB's commits, and until the
next a follower drops the entries that would not fit, which its leader sends again. An append must leave three quarters
of the reserve, and a merge begins only if its output fits above the reserve.

Below three eighths of the reserve, deletions from streams stop, while retention and the deletion of a context go on.
Below a quarter, or 3.3 MiB, the node stores no more replicated events. Below a sixth on a majority, all deletions stop.
Freed pages count only while the file system itself has an eighth of the reserve free.

A node with less than five reserves free reports its space once a second. A leader accepts a batch of over 2 MiB only if
it leaves a majority three quarters of the reserve, and tombstones and new sessions only down to halfway between the
followers' limit for events and a sixth. It counts both until the next report.

Compaction needs about 3 MB of working room. Apart from that and tombstones, no deletion or expiry makes the file grow.
A node keeps 4 MiB allocated, so only a larger commit fails on a full disk, unless the file system copies on write.
"""

import os
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

DISK_RESERVE_SHARE = 20  # The reserve is 1/20 of the file system: about what an operator can free in an emergency.
DISK_RESERVE_BYTES_MIN = 8 << 20  # Enough for the largest append, or for thousands of commits of votes and index rows.
# Several seconds of a busy node's writes. More would only waste space on a large disk.
DISK_RESERVE_BYTES_MAX = 256 << 20
# Free pages do not count on a file system with less than an eighth of the reserve left, because LMDB may have to extend
# its file a little even so: pages that the last commit has freed are not reusable yet.
GROWTH_SHARE = 8
EXHAUSTED_SHARE = 6  # Deletions stop at a sixth of the reserve: after events, and while free pages still count.
SMALL_WRITE_BYTES = DISK_RESERVE_BYTES_MIN // 4  # Any disk that is above its reserve allows this much growth.
UNMEASURED_BYTES = 2 << 20  # The events in a full journal may need this much, which no reading shows in advance.


@dataclass(frozen=True, slots=True)
class DiskSpace:
    """One reading of the free space and the reserve."""

    free_bytes: int
    reserve_bytes: int

    @property
    def usable_bytes(self) -> int:
        """The free space above the reserve, which appends may use."""
        return max(0, self.free_bytes - self.reserve_bytes)

    @property
    def is_breached(self) -> bool:
        """Whether free space is below the reserve, so that appends must be refused."""
        return self.free_bytes < self.reserve_bytes

    @property
    def is_low(self) -> bool:
        """Whether less than five reserves are free, so that compaction reclaims even small holes."""
        return self.free_bytes < 5 * self.reserve_bytes

    def allows_growth(self, size: int = 0) -> bool:
        """Return whether background work may add so many bytes, which must leave three quarters of the reserve."""
        return self.free_bytes - size >= self.reserve_bytes * 3 // 4

    @property
    def allows_tombstones(self) -> bool:
        """Whether clients may delete. They must leave room for the snapshot that compaction needs."""
        return self.free_bytes >= self.reserve_bytes * 3 // 8

    def without(self, size: int) -> DiskSpace:
        """Return the space that is left once so many bytes are written."""
        return DiskSpace(max(0, self.free_bytes - size), self.reserve_bytes)

    def allows_events(self, size: int = 0) -> bool:
        """Return whether a follower may store so many bytes of events, which must leave a quarter of the reserve.

        It goes that far because an entry that never commits blocks all later ones, including a new leader's first
        entry, and therefore reads. Above the reserve it takes any size, because its leader counts on it.
        """
        return not self.is_breached or self.free_bytes - size >= self._left_by_events

    @property
    def allows_tombstones_as_follower(self) -> bool:
        """Whether a leader may count on this node for tombstones. They get half of the room that events have left."""
        return self.free_bytes >= (self._left_by_events + self.reserve_bytes // EXHAUSTED_SHARE) // 2

    @property
    def _left_by_events(self) -> int:
        return max(self.reserve_bytes // 4, self.reserve_bytes // EXHAUSTED_SHARE + UNMEASURED_BYTES)

    @property
    def is_exhausted(self) -> bool:
        """Whether so little of the reserve is left that a follower refuses even deletions."""
        return self.free_bytes < self.reserve_bytes // EXHAUSTED_SHARE


UNLIMITED = DiskSpace(1 << 62, 0)  # the space of a store that nobody measures


def open_for_measuring(folder: Path) -> int:
    """Return a folder's descriptor for a `DiskReserve`. On Linux, that needs no permission to read the folder."""
    return os.open(folder, getattr(os, "O_PATH", os.O_RDONLY))


class DiskReserve:
    """The reserve and the free space of a directory's file system, including free pages in the database file."""

    def __init__(self, path: Path | int, reusable_bytes: Callable[[], int] = lambda: 0) -> None:
        self._path = path  # A path in the file system, or the descriptor of a file in it.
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

    def measure(self) -> DiskSpace:
        """Return the free space and the reserve, so that several decisions can share one reading."""
        return DiskSpace(self.free_bytes(), self.reserve_bytes())
