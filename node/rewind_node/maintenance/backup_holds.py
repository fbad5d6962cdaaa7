"""Holds: after a removal, compactions wait until a backup has it, so that the moment before it can be restored.

A *removal* deletes or truncates a stream, or deletes a context. Erasures and expiry alone hold nothing. A removal holds
the passes of all partitions, because a pass takes the records and the previous snapshot from its log, after which no
time between its two snapshots can be restored. So each node reports the newest removal of its replicas, and each pass
first waits for the reports that were on their way when it became due. Nothing is stored.

A held pass keeps its snapshot, so steady removals cannot delay it beyond the next backup. Those that follow its
snapshot wait for one more.

A hold gives way to all that must not wait. The pass then begins under the newest snapshot, as it does without backups.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass

from rewind_cluster.clock import microseconds
from rewind_cluster.settings import DEFAULT_BACKUP_AGE_US
from rewind_node.partition.data_partition import DataPartition
from rewind_node.partition.deletion.compaction import Compaction
from rewind_node.state import State
from rewind_node.state.in_sync import FRESH_US

REPORTS_US = 2_500_000  # Nodes report each second, so this allows for one lost report.
LIMIT_SHARE_MAX = 0.8  # A context with this share of its size limit must get the room that its deletions free.
# New entries would have reused the pages of held events, and the file grows instead, for up to two holds in a row. In
# one, they may take this share of the free space, and this share of the room that a defragmentation would leave.
FREE_SHARE_MAX = 1 / 16
ROOM_SHARE_MAX = 1 / 4


@dataclass(slots=True)
class _Hold:
    """A pass, when it became due, and the sum of all replicas' `logged_bytes` at which it must begin.

    `timestamp` is the recovery point that it waits for, which is None until the reports have arrived.
    """

    compaction: Compaction
    due_us: int
    logged_bytes_max: float
    timestamp: int | None = None


class BackupHolds:
    """The held passes of one node. `new_pass` returns a replica's pass under its newest snapshot."""

    def __init__(self, state: State, new_pass: Callable[[DataPartition], Compaction]) -> None:
        self.are_suspended = False  # An erasure waits for a defragmentation, and that for the held passes.
        self._state = state
        self._new_pass = new_pass
        self._holds: dict[DataPartition, _Hold] = {}
        self._removed_at = 0  # the timestamp of the newest removal in this node's replicas
        self._read_removals: dict[int, int] = {}  # by partition, the last entry that `_removed_at` includes

    @property
    def partitions(self) -> set[int]:
        """The partitions whose pass waits for a backup."""
        return {replica.partition for replica, hold in self._holds.items() if hold.timestamp}

    @property
    def awaits_reports(self) -> bool:
        """Whether a pass may begin within seconds."""
        return any(hold.timestamp is None for hold in self._holds.values())

    def removed_at(self) -> int:
        """Return the timestamp of the newest removal that this node's replicas have applied, or 0."""
        for replica in self._state.replicas.values():
            if isinstance(replica, DataPartition) and replica.damage is None:
                replica.guard(self._read_removal, replica)
        return self._removed_at

    def _read_removal(self, replica: DataPartition) -> None:
        contexts = replica.index.snapshots.pending.contexts  # This node's partition 0 may not know of those yet.
        self._removed_at = max([self._removed_at, *(deleted_at for _, deleted_at in contexts)])
        index = replica.index.deletions.last_removal
        if index > max(replica.compacted, self._read_removals.get(replica.partition, 0)):
            _, timestamp = replica.store.entry_position_and_timestamp(replica.partition, index)
            self._removed_at, self._read_removals[replica.partition] = max(self._removed_at, timestamp), index

    def release(self, due: Sequence[DataPartition]) -> list[tuple[DataPartition, Compaction]]:
        """Take all replicas that could begin a pass. Return the passes that may begin, and hold the others."""
        earlier, self._holds = self._holds, {}
        if not (saved := self._recovery_point() if due else 0):
            return [(replica, self._new_pass(replica)) for replica in due]
        state, pressed, released = self._state, self._pressed_partitions(), []
        logged_bytes = sum(replica.logged_bytes for replica in state.replicas.values())
        for replica in due:
            hold = earlier.get(replica) or _Hold(self._new_pass(replica), state.now_us, logged_bytes + self._room())
            if hold.timestamp is None and state.now_us >= hold.due_us + REPORTS_US:
                hold.timestamp = self._newest_removal()
            if logged_bytes >= hold.logged_bytes_max or replica.partition in pressed:
                released.append((replica, self._new_pass(replica)))
            elif hold.timestamp is not None and hold.timestamp <= saved:
                released.append((replica, hold.compaction))
            else:
                self._holds[replica] = hold
        return released

    def _newest_removal(self) -> int:
        state = self._state
        reported = (report.deletions.removed_at for report in state.peers.reports.values())
        return max(state.deletions.removed_at, *reported, *state.cluster_map.deleted_at.values(), 0)

    def _room(self) -> float:
        """Return how many bytes may be logged during a hold."""
        store = self._state.store
        room, share = store.engine.defragmentation_room(), FREE_SHARE_MAX * store.space.free_bytes
        return min(share, ROOM_SHARE_MAX * room) if room > 0 else share

    def _recovery_point(self) -> int:
        """Return the timestamp of the last backup, or 0 if nothing may wait for the next."""
        state, cluster_map = self._state, self._state.cluster_map
        saved, settings = state.last_backup.timestamp(state.wall_us), cluster_map.settings
        age_us_max = settings.backup_max_age_us or DEFAULT_BACKUP_AGE_US
        if settings.defrag_every_us:  # A removal may wait for two backups, and must be compacted within this time.
            age_us_max = min(age_us_max, settings.defrag_every_us // 2)
        if self.are_suspended or state.store.space.is_low or state.wall_us - microseconds(saved) >= age_us_max:
            return 0
        limits = cluster_map.limited_contexts.items()
        is_full = any(0 < LIMIT_SHARE_MAX * each.max_bytes < state.stored_bytes.of(number) for number, each in limits)
        # After a clock was ahead, only the reported timestamp can be compared with those of entries.
        return 0 if is_full else max(saved, state.last_backup.reported)

    def _pressed_partitions(self) -> set[int]:
        """Return the partitions with a replica on a disk that is short of space, or with one under repair.

        A repair takes no entries that are less compacted than its own.
        """
        reports = self._state.peers.current_reports(self._state.now_us, FRESH_US).values()
        rows = ((row, report.status.space) for report in reports for row in report.status.replicas)
        return {row.partition for row, low_space in rows if low_space or row.role == "quarantined"}
