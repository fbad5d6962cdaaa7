"""A replica of a data partition: its state machine and the client requests that it serves.

It owns the partition's index and, while it leads, an `Appender` and a `GroupRequestHandler`, both recreated each term.
Only the leader accepts appends. It also serves fresh (linearizable) reads, after a round of heartbeats. Any replica
that has applied the requested position serves other reads, unless it is *incomplete*: it has applied compacted entries,
but not yet the snapshot that makes up for them (see `rewind_node.partition.applied.snapshots`).

A *watermark* here is a context's low watermark, up to which its events have expired. An *older client* predates
deletions, so it gets an error where a read would skip missing events.
"""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from rewind_cluster.batches import AppendRun
from rewind_cluster.clock import HybridClock
from rewind_cluster.cluster_map import ClusterMap
from rewind_cluster.deletion.records import LowWatermark
from rewind_cluster.entry import Entry
from rewind_cluster.errors import DamagedError
from rewind_cluster.feature_levels import V0_4
from rewind_cluster.names import MESSAGE_BYTES_MAX
from rewind_cluster.protocol.client_messages import (
    AppendBatch,
    Code,
    GetVersion,
    ListStreams,
    OpenSession,
    ReadStream,
    StreamIs,
    StreamsAre,
    VersionIs,
    pack_chunk,
    upgrade_for_deletions,
)
from rewind_cluster.protocol.ranges import (
    AllIs,
    FindTime,
    GetMarks,
    GetPosition,
    MarksAre,
    PositionIs,
    ReadAll,
    TimeIs,
    pack_rows,
)
from rewind_cluster.raft.options import FOREVER_US, RaftOptions
from rewind_node.base.metrics import Metrics
from rewind_node.network.clients import Client, Outbox, SendEpoch, Timing
from rewind_node.partition.appends.appender import Appender
from rewind_node.partition.appends.conditions import Conditions
from rewind_node.partition.appends.steady import SteadyAppender
from rewind_node.partition.applied.applying import CHECKPOINT_ROWS, EventIndex
from rewind_node.partition.applied.pending_deletions import Gone, pack_gone
from rewind_node.partition.applied.snapshots import INCOMPLETE, PART_BYTES, pack_snapshot
from rewind_node.partition.deletion.contexts import DELETED, DeletedContexts, group_deletions
from rewind_node.partition.deletion.expiry import due_position
from rewind_node.partition.groups.group_pruning import GroupPruner
from rewind_node.partition.groups.group_requests import GroupRequestHandler
from rewind_node.partition.groups.parked_reasons import ParkedReasons
from rewind_node.partition.indexes.stream_cache import CACHED_STREAM_BYTES_MAX, StreamCache
from rewind_node.partition.reads.large_parts import trim_chunk
from rewind_node.partition.reads.range_reader import ENTRY_COST_BYTES, Limits, Range, RangeReader
from rewind_node.partition.reads.selection import Selection
from rewind_node.partition.reads.stream_reader import Chunk, StreamReader
from rewind_node.partition.replica import CHECKPOINT_STEP_BYTES, PendingRead, Replica
from rewind_node.storage.base.errors import NotCachedError
from rewind_node.storage.base.page_cache import WAITING
from rewind_node.storage.log.store import Store

CHUNK_BYTES_MAX = 1024 * 1024  # the records in one reply, not counting the last
TURN_ANSWER_BYTES_MAX = 4 * 1024 * 1024  # read replies per turn, for all partitions together: about 2 ms of reading
CHUNK_EVENTS_MAX = 4096
RANGE_COST_MAX = 1024 * 1024  # the cost of reading and sending one range, including filtered-out events: 3 to 6 ms
RANGE_COST_FACTOR = 4  # a range verifies and unpacks whole entries, which takes four times as long as a stream read
# An index checkpoint begins this often, or sooner under heavy load. That bounds the entries to reapply after a restart.
CHECKPOINT_INTERVAL_US = 10_000_000
SNAPSHOT_INTERVAL_US = 10_000_000  # The pause after a snapshot is this long, plus this long for each MiB of its size.
PAGED_READS = (
    ReadStream,
    ReadAll,
    ListStreams,
    GetMarks,
)  # Their replies are large, so they wait for a congested client.
NAMES_MAX = 1000  # stream names per reply
NAME_COST_BYTES = 1024  # Listing a name counts as this much against the turn's limit, so a full page is like a chunk.
SHORT_PAGE_NAMES = 64  # A listing that misses the page cache tries so many, because its pages come one after another.
# An older client stops listing at a reply without names, so up to this many pages are searched for an undeleted stream.
EMPTY_PAGES_MAX = 16
LISTEN_US = 10_000_000  # how long after a read a follower asks for immediate commit notifications
# A leader counts as up to date as of this long ago if a majority has answered since. That is five default heartbeats.
CURRENT_WITHIN_US = 1_000_000

Read = ReadStream | GetVersion | ListStreams | ReadAll | GetPosition | FindTime | GetMarks


class DataPartition(Replica):
    """One data partition's replica."""

    def __init__(
        self,
        partition: int,
        store: Store,
        options: RaftOptions,
        pick: Callable[[int, int], int],
        now_us: int,
        *,
        cluster_map: ClusterMap,
        clock: HybridClock,
        outbox: Outbox,
        has_space: Callable[[Replica], bool],
        ranges: RangeReader,
        stream_cache: StreamCache,
        now: Callable[[], int],
        metrics: Metrics,
        audit: Callable[..., None],
    ) -> None:
        super().__init__(partition, store, options, pick, now_us)
        self.raft.listen(now_us, now_us)
        self._now = now
        self._current_us = 0
        self._metrics = metrics
        self._audit = audit
        self._has_space = has_space
        self._map = cluster_map
        self._clock = clock
        self._outbox = outbox
        self._appender: SteadyAppender | None = None
        self._group_handler: GroupRequestHandler | None = None
        self._pruner: GroupPruner | None = None  # While this is set, the leader serves no consumer group.
        self.index = EventIndex(self.partition, self.store, self.applied, len(cluster_map.partitions), stream_cache)
        self.reader = StreamReader(self.store, self.index)
        self.deleted_contexts = DeletedContexts(cluster_map, self.index.deletions.watermarks)
        self._ranges = ranges
        self._reasons = ParkedReasons(self.index, ranges)
        # The retention enforcer sets this to the wall-clock time against which it measures the age of events, or 0.
        self.retention_time_us = 0
        self._snapshot_requested = False  # While this is set, new entries wait until the log is applied.
        self._is_snapshot_prepared = False
        self._next_snapshot_us = now_us
        # Stagger the checkpoints of a node's partitions.
        self._checkpoint_us = now_us - partition * CHECKPOINT_INTERVAL_US // (len(cluster_map.partitions) + 1)

    @property
    def tail_bytes(self) -> int:
        """Bytes of the log that await a majority, at a leader."""
        return self._appender.tail_bytes if self._appender else 0

    @property
    def answers_full(self) -> bool:
        """Whether this turn's read responses have reached their byte limit."""
        return self._outbox.bytes >= TURN_ANSWER_BYTES_MAX

    def charge(self, size: int) -> None:
        """Count work without a response against that limit."""
        self._outbox.charge(size)

    @property
    def is_complete(self) -> bool:
        """Whether the applied state is the one that an uncompacted log gives."""
        return self.index.snapshots.is_complete

    @property
    def wants_turn(self) -> bool:
        """Whether records wait to be proposed."""
        appender, handler = self._appender, self._group_handler
        if appender is None or handler is None:
            return False
        if self._snapshot_requested:
            return self.applied == self.raft.log.last_index and not self.raft.transferring
        if self._pruner is not None and self._pruner.has_work and appender.blocker(may_use_reserve=True) is None:
            return True
        return appender.has_proposals and not self.raft.transferring

    def next_proposal_us(self) -> int:
        """Return when a leader next has records to propose. Group operations wait, so that they share an entry."""
        handler = self._group_handler
        if self.wants_turn:
            return 0
        if handler is None or not handler.unproposed or self.raft.transferring or self._snapshot_requested:
            return FOREVER_US
        return FOREVER_US if handler in self.store.engine.cache.waits else handler.due_us

    @property
    def group_handler(self) -> GroupRequestHandler | None:
        """The handler of consumer group requests, while this replica leads."""
        # The handler outlives a step-down until `follow_role`, later in the same turn.
        is_available = self.leading and not self.raft.transferring and self._pruner is None
        return self._group_handler if is_available else None

    # Appends.

    def open_session(self, client: Client, message: OpenSession) -> bool:
        """Log a session; return False if this replica does not lead."""
        if self._appender is None or self.raft.transferring:
            return False
        self._appender.open_session(client, message.request)
        return True

    def append_single(self, client: Client, batch: AppendBatch, head: bytes, events: bytes) -> bool:
        """Try the short form of `append`, and return whether it has accepted the batch."""
        appender = self._appender
        return appender is not None and self._map.level >= V0_4 and appender.append_single(client, batch, head, events)

    # Short form: `SteadyAppender.append_single`.
    def append(
        self, client: Client, batch: AppendBatch, runs: Sequence[AppendRun], leader: tuple[int, str]
    ) -> Sequence[AppendRun]:
        """Handle a batch of appends, or refuse it with `leader`: the newest known term, and its leader's node.

        Returns the appends that wait for the disk; see `rewind_node.core.handlers.deferred_appends`.
        """
        # After one refusal the rest of its send epoch is refused too, so that pipelined appends stay in order.
        if client.refused.get(self.partition, -1) >= batch.epoch:
            code, detail = Code.EPOCH, list[Any]([""])
        elif self._appender is not None and self.leading:
            try:
                return self._appender.append(client, batch, runs)
            except DamagedError as error:
                self.quarantine(str(error))
            code, detail = Code.OPEN, [f"this replica is under repair: {self.damage}"]
        else:
            term, node = leader
            code, detail = Code.NOT_LEADER, [node, term]
        client.refuse_epoch(self.partition, batch.epoch)
        send_epoch = SendEpoch(client, self.partition, batch.session, batch.epoch)
        self._outbox.refuse(send_epoch, runs, (code, *detail), (code, *detail))
        return ()

    # The `Replica` interface.

    def may_apply(self, entry: Entry) -> bool:
        """Return whether an entry can be applied without waiting for the disk."""
        return self.index.may_apply(entry)

    def apply_entry(self, entry: Entry) -> None:
        """Apply a committed entry to the index and answer its waiters."""
        if self._appender is None:
            self.index.apply(entry)
            return
        applied = self._appender.apply(entry)
        if entry.term == self._appender.term:  # entries of earlier terms were counted by their own leaders
            self._metrics.events_appended += entry.event_count
            self._metrics.partition_events[self.partition] += entry.event_count
        if applied.groups and self._group_handler is not None:
            self._group_handler.applied(entry.index, applied.groups)

    def apply_steady(self) -> None:
        """Apply and answer committed single appends, unless the checkpoint has to advance with them."""
        if self._appender is not None and self.logged_bytes - self._checkpoint_step_bytes < CHECKPOINT_STEP_BYTES:
            try:
                count = self._appender.apply_singles()
                self._metrics.events_appended += count
                self._metrics.partition_events[self.partition] += count
            except DamagedError as error:
                self.quarantine(str(error))
            self.applied = self.index.applied

    def is_idle(self) -> bool:
        """Return whether a steady leader has nothing to send, propose, apply or serve."""
        appender, handler = self._appender, self._group_handler
        return not (
            appender is None
            or handler is None
            or self.raft.has_output
            or self.applied < self.raft.commit
            or (self._reads and self._has_due_reads)
            or self._state_changed
            or self._snapshot_requested
            or self._pruner
            or appender.has_proposals
            or appender.conflicts.pending
            or handler.unproposed
        )

    def lead(self) -> None:
        """Start accepting appends."""
        self._appender = SteadyAppender(
            self.raft,
            self.index,
            self.reader,
            self._map,
            self._clock,
            self._outbox,
            partial(self._has_space, self),
            self.unapplied_entries(),
            self._audit,
            Conditions(self.index, self._ranges, self._outbox.check_costs),
        )
        self._group_handler = GroupRequestHandler(
            self.index, self._outbox, self._appender.blocker, self._now, self.raft.log.last_index
        )
        # After a restore has split a partition, its groups still hold state that belongs to the sibling partitions.
        if GroupPruner.is_needed(self.index, self.unapplied_entries()):
            self._pruner = GroupPruner(self.index, self._ranges, self._map, self.raft.log.last_index)

    def resign(self) -> None:
        """Answer all pending requests when this replica stops leading."""
        self._snapshot_requested = False
        self._pruner = None
        if self._appender is not None:
            self._appender.resign()
            self._appender = None
        if self._group_handler is not None:
            self._group_handler.resign()
            self._group_handler = None

    def close(self, reason: str) -> None:
        """Also drop the cached events, because this replica applies no more deletions."""
        super().close(reason)
        self.index.cache.drop_partition(self.partition)
        self.index.streams.close()

    def answer(self) -> bool:
        """Answer committed appends as the leader; return whether new appends are waiting to be proposed."""
        assert self._appender is not None
        if self.raft.commit > self.applied:
            self._appender.answer_committed()
        return self._appender.has_proposals and not self.raft.transferring

    def close_turn(self, wall_us: int) -> None:
        """Propose the records collected in this turn."""
        appender, handler = self._appender, self._group_handler
        assert appender is not None
        assert handler is not None
        # A snapshot must equal the state at the end of the log, so nothing is proposed until the whole log is applied.
        if self._snapshot_requested:
            if self.applied < self.raft.log.last_index or self.raft.transferring:
                return
            self._snapshot_requested = False
            if not self.guard(self._log_snapshot, appender, wall_us) or self._snapshot_requested:
                return
        if (appender.has_proposals and not appender.propose_draft(wall_us)) or appender.conflicts.new_in_turn:
            appender.close_turn(wall_us)
        if handler.unproposed and handler.due_us <= self._now() and not self.raft.transferring:
            cache = self.store.engine.cache
            if not self.guard(cache.attempt, handler, handler.remove_erased_reasons, self._reasons):
                return
            if handler in cache.waits:
                return
            handler.close_turn(partial(appender.log_records, wall_us=wall_us))
        if self._pruner is not None and appender.blocker(may_use_reserve=True) is None:
            self.guard(self._prune_groups, self._pruner, appender, wall_us)

    def _prune_groups(self, pruner: GroupPruner, appender: Appender, wall_us: int) -> None:
        if pruner.is_finished:
            self._pruner = None
        elif pruner.has_work and (body := pruner.next_records()):
            appender.log_records(body, wall_us)

    def request_snapshot(self) -> bool:
        """Request a snapshot if deletions await compaction and the pause is over; return whether that needs a turn."""
        if self.leading and self.index.snapshots.is_due and self._now() >= self._next_snapshot_us:
            # A snapshot may use the disk reserve, because it is the way to free space.
            has_room = not self.raft.storage_full and not self.raft.quorum_full()
            if has_room and (not self.guard(self._prepare_snapshot) or not self._is_snapshot_prepared):
                return True  # A replica that `guard` has quarantined needs a turn too.
            self._snapshot_requested = has_room
        return self._snapshot_requested

    def _prepare_snapshot(self) -> None:
        """Read a part of what `_log_snapshot` needs, which must neither read much nor wait for the disk."""
        cache = self.store.engine.cache
        self._is_snapshot_prepared = (
            cache.attempt(self._reasons, self._reasons.prepare) is not WAITING
            and self._reasons.is_prepared
            and cache.attempt(self.index.snapshots, self.index.prefetch_snapshot) is True
        )

    def _log_snapshot(self, appender: Appender, wall_us: int) -> None:
        """Log the applied state, which is exact because the whole log is applied."""
        if not self.index.snapshots.is_due:
            return
        for body in self._reasons.removals():
            appender.log_records(body, wall_us)
            self._snapshot_requested = True  # It waits until these are applied, so that it has none of those reasons.
        if self._snapshot_requested:
            return
        size = 0
        for body in pack_snapshot(self.index.snapshot(), self.raft.log.last_index + 1):
            appender.log_records(body, wall_us)
            size += len(body)
        self._next_snapshot_us = self._now() + SNAPSHOT_INTERVAL_US * (PART_BYTES + size) // PART_BYTES

    def end_deleted_groups(self, wall_us: int) -> bool:
        """Log, as the leader, the deletion of deleted contexts' groups; return whether there were any."""
        appender = self._appender
        if appender is None or not self.leading or appender.blocker(may_use_reserve=True) is not None:
            return False
        if body := group_deletions(self._map, self.index.groups):
            self.guard(appender.log_records, body, wall_us)
        return bool(body)

    def log_gone(self, gone: Gone, wall_us: int) -> bool:
        """Log, as the leader, that deleted data has left all nodes' files; return False if that is not possible now."""
        appender = self._appender
        if appender is None or not self.leading or appender.blocker(may_use_reserve=True) is not None:
            return False
        return self.guard(appender.log_records, pack_gone(gone), wall_us)

    def log_watermark(self, watermark: LowWatermark) -> bool:
        """Queue a watermark for the log, as the leader; return False if nothing can be logged now."""
        if self._appender is None or self._appender.blocker(may_use_reserve=True) is not None:
            return False
        self._appender.add_watermark(watermark)
        return True

    def end_deleted_contexts(self, contexts: list[int]) -> bool:
        """Queue the watermarks that expire all events of deleted contexts; return whether this leader needs a turn."""
        appender = self._appender
        if appender is None or appender.blocker(may_use_reserve=True) is not None:
            return False
        # A replica that `guard` has quarantined needs a turn too, in which the node takes it out of service.
        return not self.guard(appender.end_deleted_contexts, contexts) or appender.has_proposals

    def reads_ready(self, number: int) -> None:
        """Record a successful read-index round. Version conflicts wait for one, so that refusals are linearizable."""
        if self._appender is not None:
            self._appender.reads_ready(number)

    def settle_refusals(self) -> None:
        """Answer the version conflicts whose read-index round has succeeded and whose entries are applied."""
        assert self._appender is not None
        if self._appender.conflicts.pending:
            self._appender.answer_conflicts(self.applied)

    # Checkpoints.

    @property
    def checkpointed(self) -> int:
        """The last index that the stored state reflects."""
        return self.index.checkpointed

    def checkpoint(self, now_us: int) -> None:
        """Start a checkpoint when one is due, and write the next slice of the current one."""
        if self._is_checkpoint_due(now_us) and not self.index.checkpointing:
            self._checkpoint_us = now_us
            self.index.begin_checkpoint()
        self.index.checkpoint_and_compact()

    def request_checkpoint(self) -> bool:
        """Make a checkpoint due if none includes the newest snapshot yet, and return whether that is the case.

        Log compaction uses a snapshot only once a checkpoint includes it.
        """
        is_awaited = self.index.snapshots.checkpointed.last < self.index.snapshots.last
        if is_awaited and not self.index.checkpointing:
            self._checkpoint_us = self._now() - CHECKPOINT_INTERVAL_US
        return is_awaited

    def _is_checkpoint_due(self, now_us: int) -> bool:
        return self.index.checkpoint_due or now_us - self._checkpoint_us >= CHECKPOINT_INTERVAL_US

    def has_checkpoint_work(self, now_us: int) -> bool:
        """Return whether a checkpoint is due or in progress, or the stream index has segments to merge."""
        # One without changes is due too: that keeps the checkpoints of idle followers staggered.
        return self.index.checkpointing or self.index.streams.segments.needs_merge or self._is_checkpoint_due(now_us)

    def finish_checkpoint(self) -> None:
        """Write the whole applied state, so that no entry is applied again after a restart."""
        while self.index.checkpointing or self.applied > self.checkpointed:
            self.index.begin_checkpoint()
            self.index.write_checkpoint(CHECKPOINT_ROWS)
            self.put_state()

    # Reads.

    def listen(self, duration_us: int = LISTEN_US) -> None:
        """Ask the leader for immediate commit notifications for a while, because a client reads from this replica."""
        if not self.raft.listens(self._now() + duration_us):
            self.raft.listen(self._now() + duration_us, self._now())

    def current_us(self, now_us: int) -> int:
        """Return a recent time as of which this replica has applied all that was committed, or 0 if it knows none."""
        if not self._current_us or now_us - self._current_us > CURRENT_WITHIN_US * 3 // 2:
            commit, known_us = self.raft.known_commit(now_us - CURRENT_WITHIN_US)
            if self.applied >= commit:
                self._current_us = max(self._current_us, known_us)
        return self._current_us

    def read(self, client: Client, message: Read) -> None:
        """Serve a read as soon as possible. The caller sends fresh reads only to the leader."""

        def fail(reason: str) -> None:
            self._outbox.fail(client, message.request, Code.NOT_READY, reason)

        timing = True, client.heard_us, 1
        at_least = message.at_least
        if isinstance(message, ReadAll):
            at_least = max(at_least, message.after or 0)
        # A position that the leader lacks after a read-index round does not exist, so the read fails without waiting.
        fresh = message.fresh or (self.leading and at_least > 0 and at_least > self._head(message.context))

        def serve() -> None:
            if not self.is_complete:
                fail(INCOMPLETE)
                return
            if at_least and at_least > self.index.position(message.context):
                text = f"position {at_least} is beyond the newest event of partition {self.partition}"
                self._outbox.fail(client, message.request, Code.BEYOND_HEAD, text)
            else:
                self._serve(client, message, timing)

        def ready() -> bool:
            if client.route in self._outbox.congested and isinstance(message, PAGED_READS):
                return False
            return fresh or at_least <= self.index.position(message.context) or not self.is_complete

        if not fresh:
            self.listen()
        read = PendingRead(0, message.deadline_us, ready, serve, fail, client=client)
        # The deadline of a read from any replica only says when to try another, if this one lags.
        read.abandoned_us = message.deadline_us if message.fresh else FOREVER_US
        read.from_memory = (
            partial(self._serve_cached_stream, client, message, timing) if type(message) is ReadStream else None
        )
        read.is_sequential = type(message) is ListStreams or (type(message) is ReadAll and message.query is None)
        is_congested = client.route in self._outbox.congested
        if not self.add_read(read, fresh=fresh, is_congested=is_congested):
            self._outbox.fail(client, message.request, Code.OVERLOADED, "too many reads are waiting; retry later")

    def _head(self, context: int) -> int:
        """Return a context's newest position, or 0 if that has to be read from the disk."""
        position = self.store.engine.cache.attempt((self, context), self.index.position, context)
        return 0 if position is WAITING else position

    def _serve(self, client: Client, message: Read, timing: Timing) -> None:
        if self.index.deletions.watermarks and self.index.deletions.watermark(message.context).deleted_at:
            self._outbox.fail(client, message.request, *DELETED)  # This node's map lags behind its replica.
        elif isinstance(message, ReadStream):
            self._serve_stream(client, message)
            self._outbox.timings.append(timing)
        elif isinstance(message, GetVersion):
            version = self.index.head(message.context, message.stream)
            position = self.index.position(message.context)
            self._outbox.send(client, VersionIs(message.request, version, position, self._clock.latest))
        elif isinstance(message, ReadAll):
            self._serve_all(client, message)
            self._outbox.timings.append(timing)
        elif isinstance(message, GetPosition):
            self._serve_position(client, message)
        elif isinstance(message, FindTime):
            after = self._find_time(message)
            position = self.index.position(message.context)
            self._outbox.send(client, TimeIs(message.request, after, position, self._clock.latest))
            # The binary search has read about log2(position) entries, which counts against the turn's read limit.
            self._outbox.charge(ENTRY_COST_BYTES * position.bit_length())
        elif isinstance(message, GetMarks):
            self._serve_marks(client, message)
        else:
            self._serve_names(client, message)

    def _find_time(self, message: FindTime) -> int:
        """Return the position at the requested timestamp, or at the checkpoint limit of the named ancestor.

        The limit is 0 if this cluster does not descend from the named one, because none of its checkpoints is valid
        here. It is also 0 once later events have expired, because its position is then unknown.
        """
        timestamp = message.timestamp
        if message.ancestor:
            limits = {each.cluster_id: each.limits[self.partition] for each in self._map.bootstrap_record.ancestors}
            timestamp = limits.get(message.ancestor, 0)
            if timestamp < self.index.deletions.watermark(message.context).timestamp:
                return 0
        return self._ranges.position_at(self.index, message.context, timestamp)

    def _serve_position(self, client: Client, message: GetPosition) -> None:
        position = self.index.position(message.context)
        due = expired = self.index.deletions.watermark(message.context).position
        if (retention := self._map.retentions.get(message.context)) is not None:
            due = due_position(self.index, self._ranges, retention, self.retention_time_us)
            self._outbox.charge(ENTRY_COST_BYTES * position.bit_length() if retention.max_age_us else 0)
        self._outbox.send(client, PositionIs(message.request, position, self._clock.latest, expired, due))

    def _serve_cached_stream(self, client: Client, message: ReadStream, timing: Timing) -> bool:
        position = self.index.positions.known_heads.get(message.context, -1)
        if message.reverse or message.bytes_max <= CACHED_STREAM_BYTES_MAX or message.at_least > position:
            return False
        if client.route in self._outbox.congested or not self.index.snapshots.is_complete:
            return False
        count_max = min(message.count_max, CHUNK_EVENTS_MAX)
        cached = self.reader.cached_chunk(message.context, message.stream, message.after or 0, count_max, self.raft.log)
        if cached is None:
            return False
        rows, version, opened_bytes = cached
        self._outbox.send(client, StreamIs(message.request, version, position, False, self._clock.latest), rows)
        self._outbox.bytes += opened_bytes
        self._outbox.timings.append(timing)
        return True

    # Short form: `_serve_cached_stream`.
    def _serve_stream(self, client: Client, message: ReadStream) -> None:
        chunk = self.reader.chunk(
            message.context,
            message.stream,
            message.after,
            max(1, min(message.count_max, CHUNK_EVENTS_MAX)),
            max(1, min(message.bytes_max, CHUNK_BYTES_MAX)),
            reverse=message.reverse,
            may_be_short=True,
        )
        position = self.index.position(message.context)
        expired, truncated = 0, chunk.truncated
        if message.context in self.index.deletions.contexts:
            expired = self.index.deletions.watermark(message.context).position
            if truncated > 1 and self.index.deletions.hides_expiry(message.context, message.stream, message.after or 0):
                truncated = 1  # The reader would skip the expired events together with the deleted ones.
            if not client.knows_deletions and _asks_for_missing(message, chunk, expired):
                self._outbox.fail(
                    client, message.request, Code.INVALID, upgrade_for_deletions(f"stream {message.stream!r}")
                )
                return
        chunk = trim_chunk(chunk, message.after, reverse=message.reverse)
        answer = StreamIs(
            message.request,
            chunk.version,
            position,
            chunk.more,
            self._clock.latest,
            chunk.first_version,
            truncated,
            expired,
        )
        self._outbox.send(client, answer, pack_chunk(chunk.appends))
        self._outbox.bytes += chunk.opened_bytes  # a small event may be in a large record

    def _serve_all(self, client: Client, message: ReadAll) -> None:
        position = self.index.position(message.context)
        start = message.after
        if start is None:
            start = position if message.reverse else 0
        limits = Limits(
            max(1, min(message.count_max, CHUNK_EVENTS_MAX)),
            max(1, min(message.bytes_max, CHUNK_BYTES_MAX)),
            RANGE_COST_MAX,
            first_bytes_max=message.row_bytes_max or MESSAGE_BYTES_MAX,
            skips_missing=client.knows_deletions,
            may_be_short=True,
        )
        selection = Selection.check(message.types, message.prefix, message.query)
        found = self.read_range(message.context, start, selection, limits, reverse=message.reverse)
        if found.is_blocked:
            text = upgrade_for_deletions(f"position {start if message.reverse else start + 1}")
            self._outbox.fail(client, message.request, Code.INVALID, text)
            return
        more = found.through > 0 if message.reverse else found.through < position
        withheld = 0
        if found.stuck and found.through == start:
            following = min(start, position) if message.reverse else start + 1
            withheld = self._ranges.timestamp_at(self.index, message.context, following)
        answer = AllIs(
            message.request,
            start,
            found.through,
            position,
            more,
            self._clock.latest,
            found.last_timestamp,
            found.expired,
            found.deleted,
            withheld,
        )
        self._outbox.send(client, answer, pack_rows(found.rows))
        self._outbox.charge(RANGE_COST_FACTOR * found.cost)

    def read_range(
        self, context: int, after: int, selection: Selection, limits: Limits, *, reverse: bool = False
    ) -> Range:
        """Return the range that begins at `after`, as far as the limits allow, or raise `DamagedError`."""
        return self._ranges.read(self.index, context, after, selection, limits, reverse=reverse)

    def _serve_names(self, client: Client, message: ListStreams) -> None:
        count = max(1, min(message.count_max, NAMES_MAX))
        pages = 1 if client.knows_deletions else EMPTY_PAGES_MAX
        list_names = partial(self.stream_names, message.context, message.prefix, message.after)
        try:
            names, last_examined = list_names(count, pages)
        except NotCachedError:
            if count <= SHORT_PAGE_NAMES or not client.knows_deletions:
                raise
            names, last_examined = list_names(SHORT_PAGE_NAMES, pages)
        if last_examined and not names and not client.knows_deletions:
            self._outbox.fail(client, message.request, Code.INVALID, upgrade_for_deletions("listing streams"))
            return
        position, more = self.index.position(message.context), bool(last_examined)
        self._outbox.send(client, StreamsAre(message.request, names, position, more, self._clock.latest, last_examined))
        self._outbox.charge(NAME_COST_BYTES * (count if more else len(names)))

    def stream_names(
        self, context: int, prefix: str, after: str | None, count: int, pages: int
    ) -> tuple[list[str], str]:
        """Return the next undeleted streams. Up to `pages` pages of `count` names are examined, until one has any.

        The second result is the last name examined, or "" if no further name follows it.
        """
        streams = self.index.streams
        for _ in range(pages):
            examined = streams.names(context, prefix, after, count + 1)
            names = streams.without_deleted(context, examined[:count])
            after = examined[count - 1] if len(examined) > count else ""
            if names or not after:
                return names, after
        return [], after or ""

    def _serve_marks(self, client: Client, message: GetMarks) -> None:
        marks = self.index.marks.of(message.context)
        names = marks if message.name is None else (message.name,)
        found = {name: marks[name] for name in names if name in marks}
        self._outbox.send(client, MarksAre(message.request, found, self._clock.latest))
        self._outbox.charge(sum(map(len, found)))


def _asks_for_missing(message: ReadStream, chunk: Chunk, expired: int) -> bool:
    """Return whether a read begins at a deleted or expired event.

    Once events have expired, a read beyond the stream's end counts too: all of the stream may have expired, which
    resets its version to 0.
    """
    if message.after is None:
        return not message.reverse and chunk.first_version > 1
    if expired and message.after > chunk.version:
        return True
    # The first version read is `after + 1`, or `after` itself in reverse.
    return 0 < message.after + (not message.reverse) < chunk.first_version
