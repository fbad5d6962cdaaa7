"""The leader of a data partition during one term: everything that proposes entries, and the order in which it does.

`is_idle`, `wants_turn` and `next_proposal_us` tell the node when to call `close_turn`. So a new source of records must
appear in all four, which `Replica.check` verifies as far as it can.
"""

from functools import partial

from rewind_cluster.deletion.records import LowWatermark
from rewind_cluster.errors import DamagedError
from rewind_cluster.raft.options import FOREVER_US
from rewind_node.partition.appends.steady import SteadyAppender
from rewind_node.partition.applied.applying import EventIndex
from rewind_node.partition.applied.snapshots import PART_BYTES, pack_snapshot
from rewind_node.partition.groups.group_pruning import GroupPruner
from rewind_node.partition.groups.group_requests import GroupRequestHandler
from rewind_node.partition.groups.parked_reasons import ParkedReasons
from rewind_node.partition.replica import Leader, Replica
from rewind_node.storage.base.page_cache import WAITING

SNAPSHOT_INTERVAL_US = 10_000_000  # The pause after a snapshot is this long, plus this long for each MiB of its size.
# It is that much longer for each so many sessions, too, unless appends may wait for the compaction. The sessions of
# departed clients stay, and would otherwise be most of what a quiet partition with retention logs and backs up.
SESSIONS_PER_INTERVAL = 1024


class DataLeader(Leader):
    """The sources of a leader's records: appends, consumer groups, snapshots, and the node's maintenance."""

    def __init__(
        self,
        replica: Replica,
        index: EventIndex,
        appender: SteadyAppender,
        reasons: ParkedReasons,
        pruner: GroupPruner | None,
    ) -> None:
        node, raft = replica.node, replica.raft
        self.appender = appender
        self.groups = GroupRequestHandler(
            index, node.outbox, appender.blocker, lambda: node.now_us, raft.log.last_index
        )
        # After a restore has split a partition, its groups still hold state that belongs to the sibling partitions.
        # They are not served until the pruner has removed that.
        self.pruner = pruner
        self._replica = replica
        self._raft = raft
        self._index = index
        self._cache = index.engine.cache
        self._reasons = reasons
        self._snapshot_requested = False  # While this is set, new entries wait until the log is applied.
        self._next_snapshot_us = 0
        self._sessions_pause_us = 0  # It follows `_next_snapshot_us`; see `SESSIONS_PER_INTERVAL`.

    @property
    def may_log(self) -> bool:
        """Whether records that serve to free space can be logged now. They may use the disk reserve."""
        return self._replica.leading and self.appender.blocker(may_use_reserve=True) is None

    # Proposing.

    def is_idle(self) -> bool:
        """Return whether a steady leader has nothing to send, apply, serve, store or propose."""
        replica = self._replica
        return not (
            self._raft.has_output
            or replica.applied < self._raft.commit
            or (replica.reads.has_due and replica.reads.pending)
            or replica.state_changed
            or self._snapshot_requested
            or self.appender.has_proposals
            or self.appender.conflicts.pending
            or self.groups.unproposed
            or self.pruner
        )

    @property
    def wants_turn(self) -> bool:
        """Whether records wait to be proposed."""
        if self._snapshot_requested:
            return self._replica.applied == self._raft.log.last_index and not self._raft.transferring
        if self.pruner is not None and self.pruner.has_work and self.may_log:
            return True
        return self.appender.has_proposals and not self._raft.transferring

    def next_proposal_us(self) -> int:
        """Return when there are next records to propose. Group operations wait, so that they share an entry."""
        if self.wants_turn:
            return 0
        if not self.groups.unproposed or self._raft.transferring or self._snapshot_requested:
            return FOREVER_US
        return FOREVER_US if self.groups in self._cache.waits else self.groups.due_us

    def close_turn(self, wall_us: int) -> None:
        """Propose the records collected in this turn."""
        appender, groups = self.appender, self.groups
        try:
            if self._snapshot_requested and not self._log_snapshot(wall_us):
                return
            if (appender.has_proposals and not appender.propose_draft(wall_us)) or appender.conflicts.new_in_turn:
                appender.close_turn(wall_us)
            if groups.unproposed and groups.due_us <= self._replica.node.now_us and not self._raft.transferring:
                if self._cache.attempt(groups, groups.remove_erased_reasons, self._reasons) is WAITING:
                    return
                groups.close_turn(partial(appender.log_records, wall_us=wall_us))
            if self.pruner is not None and self.may_log:
                if self.pruner.is_finished:
                    self.pruner = None
                elif self.pruner.has_work and (body := self.pruner.next_records()):
                    appender.log_records(body, wall_us)
        except DamagedError as error:
            self._replica.quarantine(str(error))

    # Answering.

    def answer(self) -> bool:
        """Answer committed appends; return whether new appends are waiting to be proposed."""
        if self._raft.commit > self._replica.applied:
            self.appender.answer_committed()
        return self.appender.has_proposals and not self._raft.transferring

    def answer_conflicts(self) -> None:
        """Answer version conflicts. They have waited for a read-index round, so that refusals are linearizable."""
        if self.appender.conflicts.pending:
            self.appender.answer_conflicts(self._replica.confirmed_round, self._replica.applied)

    def resign(self) -> None:
        """Answer all pending requests."""
        self.appender.resign()
        self.groups.resign()

    # The node's maintenance. It polls, so whatever cannot be logged now is tried again.

    def log(self, records: bytes, wall_us: int) -> bool:
        """Log records about deleted data, and return whether that is possible now."""
        self._replica.request_turn()
        return self.may_log and self._replica.guard(self.appender.log_records, records, wall_us)

    def log_watermark(self, watermark: LowWatermark) -> bool:
        """Queue a context's low watermark, up to which its events expire, and return whether that is possible now."""
        if may_log := self.may_log:
            self._replica.request_turn()
            self.appender.add_watermark(watermark)
        return may_log

    def end_deleted_contexts(self, contexts: list[int]) -> bool:
        """Queue the watermarks that expire all events of deleted contexts, and return whether any is new."""
        self._replica.request_turn()
        queued = self.appender.final_watermarks_queued
        is_queued = self.may_log and self._replica.guard(self.appender.end_deleted_contexts, contexts)
        return is_queued and self.appender.final_watermarks_queued > queued

    def request_snapshot(self) -> None:
        """Request a snapshot if deletions await compaction and the pause is over. May raise `DamagedError`."""
        snapshots, attempt = self._index.snapshots, self._cache.attempt
        if self._replica.leading and snapshots.is_due and self._is_pause_over():
            self._replica.request_turn()
            # A snapshot may use the disk reserve, because it is the way to free space.
            if self._raft.storage_full or self._raft.quorum_full():
                self._snapshot_requested = False
            # Each call reads a part of what `_log_snapshot` needs, which must neither read much nor wait for the disk.
            elif attempt(self._reasons, self._reasons.prepare) is not WAITING and self._reasons.is_prepared:
                self._snapshot_requested |= attempt(snapshots, self._index.prefetch_snapshot) is True

    def _is_pause_over(self) -> bool:
        node = self._replica.node
        if node.now_us < self._next_snapshot_us:
            return False
        is_over = node.now_us >= self._next_snapshot_us + self._sessions_pause_us
        return is_over or self.appender.has_size_limits or node.is_any_disk_low(self._replica)

    def _log_snapshot(self, wall_us: int) -> bool:
        """Log the applied state once it is that at the end of the log, and return whether the request is finished."""
        if self._replica.applied < self._raft.log.last_index or self._raft.transferring:
            return False
        if self._index.snapshots.is_due:
            for body in (removals := list(self._reasons.removals())):
                self.appender.log_records(body, wall_us)
            if removals:
                return False  # It waits until those removals are applied, so that it has none of their reasons.
            size = PART_BYTES
            for body in pack_snapshot(self._index.snapshot(), self._raft.log.last_index + 1):
                self.appender.log_records(body, wall_us)
                size += len(body)
            self._next_snapshot_us = self._replica.node.now_us + SNAPSHOT_INTERVAL_US * size // PART_BYTES
            self._sessions_pause_us = SNAPSHOT_INTERVAL_US * (len(self._index.sessions) // SESSIONS_PER_INTERVAL)
        self._snapshot_requested = False
        return True
