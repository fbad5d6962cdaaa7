"""The newest recovery point that a backup has reported, from which the status derives the backup's age.

A *recovery point* is a time up to which a backup has every event of every partition.

It is kept in each node's own table, not in a log, so that a backup of an idle cluster does not make the logs grow.
Nodes also learn it from each other's reports, so a node that was down or has a new disk catches up.
"""

from rewind_cluster.clock import CLOCK_AHEAD_MAX_US, COUNTER_BITS, microseconds
from rewind_cluster.errors import DamagedError
from rewind_node.storage.layout import U64
from rewind_node.storage.store import Store

BACKUP_KEY = "backup"


class LastBackup:
    """The timestamp of the newest recovery point, as one node knows it."""

    def __init__(self, store: Store) -> None:
        self._store = store
        try:
            stored = store.node_value(BACKUP_KEY)
        except DamagedError:
            stored = None  # The other nodes' reports replace it.
        self._timestamp: int = U64.unpack(stored)[0] if stored else 0

    def timestamp(self, wall_us: int) -> int:
        """Return the timestamp, or 0 if there is none.

        A timestamp far in the future, stored while the clock was wrong, counts as none. Otherwise it would hide failing
        backups until that time had come.
        """
        return self._timestamp if microseconds(self._timestamp) <= wall_us + CLOCK_AHEAD_MAX_US else 0

    def age_s(self, wall_us: int) -> int | None:
        """Return the age of the recovery point in seconds, or None if there is none."""
        timestamp = self.timestamp(wall_us)
        return max(0, wall_us - microseconds(timestamp)) // 1_000_000 if timestamp else None

    def record(self, timestamp: int, wall_us: int) -> None:
        """Keep a recovery point that a backup reports, capped at this node's wall clock."""
        self.adopt(min(timestamp, ((wall_us + 1) << COUNTER_BITS) - 1), wall_us)

    def adopt(self, timestamp: int, wall_us: int) -> None:
        """Keep a recovery point if it is newer than the known one, and not in the future.

        Another node's value is not capped, because it is repeated each second and would then always look new.
        """
        if timestamp > self.timestamp(wall_us) and microseconds(timestamp) <= wall_us:
            self._timestamp = timestamp
            self._store.put_node_value(BACKUP_KEY, U64.pack(timestamp))
