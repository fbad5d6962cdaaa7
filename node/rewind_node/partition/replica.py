"""A partition's replica: its Raft core, its log on disk, and their steps in each turn of the node's event loop.

A turn calls, in order: `step`, `tick` and the handlers of client requests; `follow_role` and, at a leader, `answer` for
committed appends; `flush`, which returns the messages that can be sent before the fsync; `persist`, which writes the
turn's changes to the store and applies committed entries; after the store has committed, `persisted`, which returns the
messages that had to wait for that; and `end_turn`. Steps with nothing to do are skipped, because CPU caches are cold
after each wait, so append latency depends on the number of functions between one message and the next. For the same
reason most turns are shorter still: `rewind_node.core.steady` calls `put_entries` and `advance_steady` in place of
`flush`, `persist` and `persisted`. Subclasses implement the state machine.
"""

from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable, Iterator
from typing import ParamSpec

import msgspec

from rewind_cluster.deletion.records import erases_fields
from rewind_cluster.entry import Entry
from rewind_cluster.errors import DamagedError
from rewind_cluster.raft.log import RaftLog
from rewind_cluster.raft.membership import MEMBERS_MAX, Membership
from rewind_cluster.raft.messages import NOBODY, Envelope, ReplicaId
from rewind_cluster.raft.options import FOREVER_US, RaftOptions
from rewind_cluster.raft.outbox import HardState, Output
from rewind_cluster.raft.steady import SteadyRaft
from rewind_node.network.clients import Client
from rewind_node.storage.base.layout import ERASED_FIELDS, LEVEL_5_RECORDS, TAGGED_ENTRIES
from rewind_node.storage.log.store import ReplicaState, Store

# A follower without readers applies entries in batches of this many, because with cold caches one entry costs as much
# as ten.
APPLY_ENTRIES_MIN = 32
APPLY_BYTES_MIN = 256 * 1024  # a batch of this size is applied even if it has fewer entries
APPLY_BYTES_MAX = 4 * 1024 * 1024  # applied per turn, because a replica that catches up must not stall the others
# A steady replica advances its checkpoint whenever it has logged this much, so that it keeps pace in small slices.
CHECKPOINT_STEP_BYTES = 32 * 1024
READS_MAX = 10_000  # pending reads per replica; further reads are refused as `OVERLOADED`
WAIT_COST_BYTES = 32 * 1024  # An attempt that misses the page cache counts as this much, so a turn makes 128 at most.
# A new leader with more unapplied entries than this transfers leadership, because applying them takes half a second,
# much longer than a transfer.
BEHIND_ENTRIES_MAX = 10_000
TAIL_SLICE_BYTES = 4 * 1024 * 1024
REPAIR_BYTES_MAX = 1024 * 1024
REPAIR_ENTRIES_MAX = 512
SENDERS_MAX = MEMBERS_MAX  # senders that the local membership does not list yet; more cannot be genuine

P = ParamSpec("P")


class PendingRead(msgspec.Struct, eq=False):
    """A queued read.

    It waits for read-index round `round` (0 for none), then until that round's `index` is applied, and then until
    `ready` returns True. Unless it `writes`, `ready` and `serve` run within an attempt, so they must change nothing
    before their last lookup; see `rewind_node.storage.base.page_cache`.
    """

    round: int
    deadline_us: int
    ready: Callable[[], bool]
    serve: Callable[[], None]
    fail: Callable[[str], None]
    index: int | None = None
    is_sequential: bool = False
    writes: bool = False
    from_memory: Callable[[], bool] | None = None  # a short form of `try_serve`, which needs no attempt
    client: Client | None = None  # None for cuts, which serve several clients, and for an operator's changes
    abandoned_us: int = FOREVER_US  # After this its caller no longer waits, which some do beyond `deadline_us`.

    def try_serve(self) -> bool:
        """Serve it if it is ready, and return whether it was."""
        if is_ready := self.ready():
            self.serve()
        return is_ready


class Replica(ABC):
    """The base class of all replicas, independent of the state machine.

    `pick(a, b)` returns a random integer in [a, b], for Raft's election timeouts.
    """

    # With these in its dictionary too, a subclass would have over 30 attributes. That slows all lookups in CPython.
    __slots__ = (
        "_applied_bytes", "_apply_blocked", "_apply_deferred", "_checkpoint_step_bytes", "_has_due_reads",
        "_has_new_round", "_has_transferred", "_must_commit", "_read_counts", "_reads", "_state_changed",
        "_stored_applied", "applied", "apply_bytes_max", "awaiting_sync", "compacted", "damage", "freed_bytes",
        "last_transfer", "led_term", "logged_bytes", "partition", "raft", "reads_accepted", "reads_left", "senders",
        "store",
    )  # fmt: skip

    def __init__(
        self, partition: int, store: Store, options: RaftOptions, pick: Callable[[int, int], int], now_us: int
    ) -> None:
        state = store.known_state(partition)
        self.partition = partition
        self.store = store
        self.applied = state.applied
        self.apply_bytes_max = APPLY_BYTES_MAX  # per turn; the throttle lowers it while indexes are rebuilt
        self.compacted = state.compacted  # The deletions before this index have been compacted out of the log.
        self.freed_bytes = 0  # Compaction has removed this much from the log since this replica was loaded.
        self.damage: str | None = None
        self.raft = _load_raft(partition, store, state, options, pick, now_us)
        self.led_term = 0  # the term in which this replica serves as leader, or 0; set by `follow_role`
        # A leader transfers leadership before a membership change removes it from the voters. These are the membership
        # index and the term at the last such transfer, so that it does not try again if it is re-elected.
        self.last_transfer = 0, 0
        self.awaiting_sync: list[Output] = []  # Raft outputs that wait for the store to commit
        self._must_commit = False  # `awaiting_sync` contains writes that must be made durable
        self._state_changed = False  # the replica state must be written to the store again
        self._stored_applied = state.applied  # the applied index in the stored state
        self._reads: list[PendingRead] = []
        self._read_counts: Counter[Client | None] | None = None  # counted once a turn, and only in a long queue
        self.reads_left = False  # more reads are ready, and will be served in the next turn
        self._has_due_reads = False  # a queued read may be past its read-index round, or need none
        self._has_new_round = False  # a read-index round has succeeded in this turn
        self._apply_deferred = False  # a follower without readers acknowledges entries before it applies any
        self._apply_blocked = False  # the last `_apply` has stopped for pages from the disk, or for a checkpoint
        self.logged_bytes = 0  # counted since this replica was loaded
        self.reads_accepted = 0  # counted since this replica was loaded
        self._applied_bytes = 0  # `logged_bytes` when entries were last applied
        self._checkpoint_step_bytes = 0  # `logged_bytes` when the checkpoint was last advanced
        self._has_transferred = False  # `_transfer_if_behind` has made its one transfer
        self.senders: dict[ReplicaId, str] = {}  # the nodes of senders that the local membership does not list yet

    # The interface for subclasses.

    @abstractmethod
    def apply_entry(self, entry: Entry) -> None:
        """Apply a committed entry to the state, raising `DamagedError` where it does not fit."""

    def may_apply(self, entry: Entry) -> bool:  # noqa: ARG002 - for subclasses
        """Return whether `apply_entry` can run now, without waiting for the disk."""
        return True

    @abstractmethod
    def lead(self) -> None:
        """Start leading. All committed entries are applied, and the uncommitted tail is short."""

    @abstractmethod
    def resign(self) -> None:
        """Stop leading, and answer all pending requests."""

    @abstractmethod
    def close_turn(self, wall_us: int) -> None:
        """Propose the records collected in this turn."""

    @abstractmethod
    def reads_ready(self, number: int) -> None:
        """Record that the read-index rounds up to `number` have succeeded."""

    @property
    def answers_full(self) -> bool:
        """Whether this turn's read responses have reached their byte limit."""
        return False

    def charge(self, size: int) -> None:  # noqa: B027 - for subclasses
        """Count work without a response against that limit."""

    @property
    def is_complete(self) -> bool:
        """Whether the applied state is the one that an uncompacted log gives. Only then may it be served."""
        return True

    @property
    def wants_turn(self) -> bool:
        """Whether records are waiting to be proposed in the next turn."""
        return False

    def next_proposal_us(self) -> int:
        """Return when a leader next has records to propose: 0 if it `wants_turn`, or when it holds some back."""
        return 0 if self.wants_turn else FOREVER_US

    @abstractmethod
    def settle_refusals(self) -> None:
        """Answer, as the leader, the version conflicts that waited for entries to be applied."""

    @property
    @abstractmethod
    def checkpointed(self) -> int:
        """The last index that the stored state reflects, at most `applied`."""

    def has_checkpoint_work(self, now_us: int) -> bool:  # noqa: ARG002 - for subclasses
        """Return whether `checkpoint` has anything to do."""
        return self.checkpointed < self.applied

    @abstractmethod
    def checkpoint(self, now_us: int) -> None:
        """Do at most one slice of checkpointing and compaction."""

    @abstractmethod
    def finish_checkpoint(self) -> None:
        """Bring the stored state up to the applied one."""

    # The turn.

    @property
    def leading(self) -> bool:
        """Whether this replica leads and can accept requests."""
        return self.led_term != 0 and self.led_term == self.raft.led_term

    def follow_role(self) -> None:
        """Start or stop leading, following the Raft core's role."""
        due_term = self.raft.led_term
        if self.led_term == due_term:
            return
        if self.led_term:
            self.led_term = 0
            self.resign()
            self._fail_fresh_reads("the partition's leader has changed")
        if due_term and self._may_lead:
            self.led_term = due_term
            self.guard(self.lead)

    @property
    def _may_lead(self) -> bool:
        """Whether all committed entries are applied, and the log's tail beyond them is short.

        A follower's tail in memory holds only the entries that its leader had in flight. A restarted or repaired
        replica may hold many more that it does not yet know to be committed; it finds out by committing an entry of its
        own term.

        Compacted entries lack the sessions and marks that new appends are validated against. So if the log has any,
        applied or not, the snapshot at their horizon must be applied too.
        """
        if not self.is_complete or self.applied < self.raft.log.horizon:
            return False
        tail_in_memory = self.raft.log.first_cached <= self.applied + 1
        return self.applied >= self.raft.commit and (tail_in_memory or self.raft.committed_in_term)

    def _transfer_if_behind(self, now_us: int) -> None:
        """Transfer leadership if elected with much to apply, because another voter may be able to lead at once.

        This happens only once, so that replicas that are all behind do not pass leadership around.
        """
        is_behind = self.raft.committed_in_term and self.raft.commit - self.applied > BEHIND_ENTRIES_MAX
        if is_behind and not self._has_transferred:
            self._has_transferred = self.raft.transfer(None, now_us)

    def record_sender(self, sender: ReplicaId, node: str) -> None:
        """Record the node of a sender that the local membership does not list yet, so that it can be answered."""
        if sender in self.raft.membership.members:
            self.senders.pop(sender, None)
            return
        if sender not in self.senders and len(self.senders) >= SENDERS_MAX:
            del self.senders[next(iter(self.senders))]
        self.senders[sender] = node

    def answer(self) -> bool:
        """Answer committed appends as the leader; return whether new appends are waiting to be proposed."""
        return False

    def flush(self, wall_us: int) -> list[Envelope]:
        """Propose this turn's records, and return the messages that can be sent before the fsync."""
        if self.led_term:
            self.close_turn(wall_us)
        return self._collect_output()

    def _collect_output(self) -> list[Envelope]:
        output = self.raft.take()
        if output.reads:
            self.confirm_reads(output.reads)
        if output.writes:
            self.awaiting_sync.append(output)
            self._must_commit = True
        # Raft's `late` messages, such as acknowledgements, wait for the commit. Its `early` ones need not.
        elif output.late:
            self.awaiting_sync.append(output)
        if output.hard_state is not None or output.membership_changed:
            self._state_changed = True
        if output.damage is not None:
            self.quarantine(str(output.damage))
        return output.early

    def persist(self, now_us: int) -> bool:
        """Write the turn's changes and apply committed entries; return whether the store must commit now.

        A follower that has something to write, and no reader waiting for commits (`raft.listens`), leaves the applying
        to `end_turn`, so that it acknowledges sooner.
        """
        must_commit, self._must_commit = self._must_commit, False
        if must_commit:
            self._put_log()
        self._apply_deferred = must_commit and not self.raft.led_term and not self.raft.listens(now_us)
        if not self._apply_deferred:
            self._advance(now_us)
        if self._state_changed and not self.guard(self.put_state):
            self._drop_unsynced()
        self.reads_left = bool(self._reads) and self.serve_reads(now_us)
        return must_commit

    def apply_steady(self) -> None:  # noqa: B027 - for subclasses
        """Apply, as a steady leader, the committed entries that have a short form. `advance_steady` does the others."""

    def serve_steady(self, now_us: int) -> None:
        """Serve, as a steady leader, the reads whose round has just succeeded and that need only memory.

        All partitions' replies and entries wait for this. So other reads, and any backlog, are left to `serve_reads`.
        """
        if self.reads_left or self.damage is not None:
            return
        reads, self._reads, self._has_due_reads = self._reads, [], False
        for number, read in enumerate(reads):
            if read.index is not None:
                is_due = read.index <= self.applied and now_us <= read.abandoned_us
                try:
                    if is_due and read.from_memory and not self.answers_full and read.from_memory():
                        continue
                except DamagedError as error:
                    self._reads += reads[number:]
                    self.quarantine(str(error))
                    return
                self._has_due_reads = True
            self._reads.append(read)

    def is_idle(self) -> bool:
        """Return whether a steady leader has nothing to do before its next message, or Raft's deadline."""
        return False

    def advance_steady(self, now_us: int) -> None:
        """Apply committed entries and serve reads, as `persist` does, once a steady replica's entries are written.

        A follower without readers leaves the applying to `end_turn`, or to its next full turn.
        """
        self._apply_deferred = not self.led_term and not self.raft.listens(now_us)
        if self._apply_deferred:
            return
        if self.applied < self.raft.commit or self._has_new_round:
            is_step_due = self.logged_bytes - self._checkpoint_step_bytes >= CHECKPOINT_STEP_BYTES
            self._advance(now_us, with_checkpoint=is_step_due)
        if self._state_changed:
            self.guard(self.put_state)
        if self._reads:
            self.reads_left = self.serve_reads(now_us)

    @property
    def is_apply_blocked(self) -> bool:
        """Whether committed entries cannot be applied until the disk has delivered a page."""
        return self._apply_blocked and self.applied < self.raft.commit

    def has_batch_to_apply(self) -> bool:
        """Return whether a follower has deferred so many entries that it should apply them now."""
        return (
            self.raft.commit - self.applied >= APPLY_ENTRIES_MIN
            or self.logged_bytes - self._applied_bytes >= APPLY_BYTES_MIN
        )

    def end_turn(self, now_us: int) -> int:
        """Apply the entries that a follower deferred in order to acknowledge sooner.

        A small batch is deferred until it grows, or until a turn has nothing to acknowledge. Returns when this replica
        next needs a turn even if nothing arrives: the clock's time in microseconds, or 0 for at once.
        """
        if self._apply_deferred and not self.awaiting_sync and self.has_batch_to_apply():
            self._apply_deferred = False
            self._advance(now_us)
            if self._state_changed:
                self.guard(self.put_state)
        is_behind = self.applied < self.raft.commit and self.damage is None and not self._apply_deferred
        if is_behind and self._apply_blocked and self.store.engine.cache.waits:
            is_behind = False  # The end of a wait gives every replica a turn.
        if self.awaiting_sync or self.reads_left or (is_behind and self.apply_bytes_max):
            return 0
        return min(self.raft.deadline_us, self.next_proposal_us()) if self.led_term else self.raft.deadline_us

    def _advance(self, now_us: int, *, with_checkpoint: bool = True) -> None:
        """Apply committed entries, do the work that waited for them, and advance the checkpoint."""
        self._applied_bytes, self._has_new_round = self.logged_bytes, False
        try:
            if self.applied < self.raft.commit and self.damage is None:
                self._apply()
            if self.led_term:
                self.settle_refusals()
            # Raft has elected this replica, but it serves as leader only once it has applied enough; see `_may_lead`.
            elif self.raft.led_term:
                self.follow_role()
                self._transfer_if_behind(now_us)
            if with_checkpoint and self.damage is None:
                self._checkpoint_step_bytes = self.logged_bytes
                self.checkpoint(now_us)
        except DamagedError as error:
            self.quarantine(str(error))
        if self._stored_applied != self.checkpointed:
            self._state_changed = True

    def _drop_unsynced(self) -> None:
        """Drop the messages that wait for this turn's writes, because the writes failed."""
        self.awaiting_sync.clear()
        self._state_changed = False

    def _put_log(self) -> None:
        try:
            # Raising the format commits the store, so it precedes the writes.
            if self.store.format < ERASED_FIELDS:
                self._raise_format([entry for output in self.awaiting_sync for entry in output.entries])
            for output in self.awaiting_sync:
                if output.truncate_from is not None:
                    assert output.truncate_from > self.applied
                    self.store.truncate(self.partition, output.truncate_from)
                if output.entries:
                    self.logged_bytes += self.store.append_entries(self.partition, output.entries)
        except DamagedError as error:
            self.quarantine(str(error))
            self._drop_unsynced()

    def put_entries(self, entries: list[Entry]) -> bool:
        """Write a steady replica's new entries to the store; quarantine it and return False if it is corrupt."""
        try:
            if self.store.format < ERASED_FIELDS:
                self._raise_format(entries)
            self.logged_bytes += self.store.append_entries(self.partition, entries)
        except DamagedError as error:
            self.quarantine(str(error))
            return False
        return True

    def _raise_format(self, entries: list[Entry]) -> None:
        """Raise the data format to what the entries need, even if this node's map lacks their feature level."""
        if self.raft.log.horizon:
            self.store.raise_format(LEVEL_5_RECORDS)
        if any(entry.has_tags for entry in entries):
            self.store.raise_format(TAGGED_ENTRIES)
        if any(map(erases_fields, entries)):
            self.store.raise_format(ERASED_FIELDS)

    def persisted(self) -> list[Envelope]:
        """Return the messages that can be sent now that the store has committed."""
        owed, self.awaiting_sync = self.awaiting_sync, []
        envelopes: list[Envelope] = []
        for output in owed:
            envelopes += output.late
            self.raft.persisted(output.token)
        if self.raft.has_output:
            envelopes += self._collect_output()
        return envelopes

    def set_compacted(self, index: int) -> None:
        """Record that the deletions before `index` are compacted out of the log. The turn's `persist` stores it."""
        assert index > self.compacted
        self.compacted, self._state_changed = index, True

    def put_state(self) -> None:
        """Write term, vote, membership and the index of the last checkpoint to the store."""
        raft = self.raft
        previous = raft.previous_membership
        state = ReplicaState(
            replica=raft.replica,
            term=raft.term,
            vote=raft.vote,
            applied=self.checkpointed,
            membership=raft.membership.pack(),
            membership_index=raft.membership_index,
            previous_membership=b"" if previous is None else previous.pack(),
            previous_index=raft.previous_index,
            compacted=self.compacted,
        )
        self.store.put_replica_state(self.partition, state)
        self._stored_applied, self._state_changed = state.applied, False

    # Applying.

    def _apply(self) -> None:
        """Apply committed entries, a bounded number of bytes, and none that would wait for the disk.

        A gap (one entry that stands for several compacted ones) may reach beyond the commit index known here. Applying
        all of it is safe, because only committed entries are ever compacted.
        """
        size, bytes_max, self._apply_blocked = 0, self.apply_bytes_max, True
        while self.applied < self.raft.commit and size < bytes_max:
            entries = self.raft.log.slice(self.applied + 1, self.raft.commit, bytes_max, waits=False)
            if not entries:
                return
            for entry in entries:
                if not self.may_apply(entry):
                    return
                self.apply_entry(entry)
                self.applied = entry.index
                size += len(entry.data)
        self._apply_blocked = False

    def guard(self, action: Callable[P, object], *arguments: P.args, **options: P.kwargs) -> bool:
        """Run `action`, and quarantine the replica if it finds corruption. Return whether it succeeded.

        After a failure outside a turn's steps, call `State.touch`, because the node only checks touched replicas.
        """
        try:
            action(*arguments, **options)
        except DamagedError as error:
            self.quarantine(str(error))
            return False
        return True

    def quarantine(self, reason: str) -> None:
        """Stop this replica from voting, leading and serving, because it is corrupt.

        The node then repairs the stored data, see `rewind_node.partition.repair`, and reloads the replica.
        """
        if self.damage is None:
            self.damage = reason
        self.close(f"this replica is under repair: {reason}")

    def close(self, reason: str) -> None:
        """Stop taking part in Raft, and fail all pending requests."""
        self.raft.quarantine()
        self.follow_role()
        reads, self._reads = self._reads, []
        for read in reads:
            read.fail(reason)

    def serves_repair(self, first: int) -> bool:
        """Return whether to send entries. Without a leader a follower does, as the election may need that replica."""
        raft = self.raft
        is_sound = self.is_complete and self.applied >= raft.log.horizon and not raft.quarantined
        return self.leading or (raft.leader == NOBODY and is_sound and first <= self.applied)

    def committed_entries(self, first: int, last: int) -> list[bytes]:
        """Return committed entries for another replica's repair, as many as are cached and fit into one message."""
        last = min(last, self.raft.commit)
        if not 1 <= first <= last:
            return []
        entries = self.raft.log.slice(first, last, REPAIR_BYTES_MAX, waits=False)
        return [entry.data for entry in entries[:REPAIR_ENTRIES_MAX]]

    def unapplied_entries(self) -> Iterator[Entry]:
        """Yield the entries after the applied ones."""
        log = self.raft.log
        index = self.applied
        while index < log.last_index:
            for entry in log.slice(index + 1, log.last_index, TAIL_SLICE_BYTES):
                yield entry
                index = entry.index

    # Reads.

    def add_read(self, read: PendingRead, *, fresh: bool, is_congested: bool = False) -> bool:
        """Queue a read; a fresh one waits for a read-index round that starts after it. False if the queue is full.

        Congested clients get only half of the queue, because their reads wait for long and would keep all others out.
        No client gets more places than it leaves free.
        """
        if len(self._reads) >= READS_MAX // 2:
            counts = self._read_counts = self._read_counts or Counter(each.client for each in self._reads)
            if is_congested or counts[read.client] >= READS_MAX - len(self._reads):
                return False
            counts[read.client] += 1
        if fresh:
            read.round = self.raft.read()
        else:
            read.index, self._has_due_reads = 0, True
        self._reads.append(read)
        self.reads_accepted += 1
        return True

    @property
    def reads_waiting(self) -> bool:
        """Whether reads wait here."""
        return bool(self._reads)

    @property
    def read_deadline_us(self) -> int:
        """The deadline of the first read in the queue. There must be one."""
        return self._reads[0].deadline_us

    def confirm_reads(self, rounds: list[tuple[int, int]]) -> None:
        """Give the reads that waited for these read-index rounds the index to wait for."""
        self._has_new_round = True
        for number, index in rounds:
            self.reads_ready(number)
            for read in self._reads:
                if read.index is None and read.round <= number:
                    read.index, self._has_due_reads = index, True

    # Short form: `serve_steady`.
    def serve_reads(self, now_us: int) -> bool:
        """Serve the ready reads that fit into this turn, and return whether some are left for the next.

        Clients take turns: the one whose read has reached the limit goes to the end of the queue.
        """
        if self.damage is not None:
            # Quarantining again fails the reads that were queued after the corruption was found.
            self.quarantine(self.damage)
            return False
        reads, self._reads, self._read_counts = self._reads, [], None
        for number, read in enumerate(reads):
            if self.answers_full:
                self._reads += reads[number:]
                if number:
                    self._move_to_end(reads[number - 1].client)
                return True
            try:
                if not self._serve_read(read, now_us):
                    self._reads.append(read)
            except DamagedError as error:
                self._reads += reads[number:]
                self.quarantine(str(error))
                return False
        self._has_due_reads = bool(self._reads) and any(read.index is not None for read in self._reads)
        return False

    def _move_to_end(self, client: Client | None) -> None:
        if others := [read for read in self._reads if read.client is not client]:
            self._reads = others + [read for read in self._reads if read.client is client]

    def _serve_read(self, read: PendingRead, now_us: int) -> bool:
        """Serve a read or fail it, and return whether it is finished."""
        if read.client is not None and read.client.is_closed:
            read.fail("the connection was closed before this replica could serve the read")
            return True
        if read.index is not None and read.index <= self.applied and now_us <= read.abandoned_us:
            if read.from_memory is not None and read.from_memory():
                return True
            cache, timeout_s = self.store.engine.cache, (read.deadline_us - now_us) / 1e6
            wait_count = cache.wait_count
            outcome = (
                read.try_serve()
                if read.writes
                else cache.attempt(read, read.try_serve, sequential=read.is_sequential, timeout_s=timeout_s)
            )
            if outcome is True:
                return True
            if cache.wait_count != wait_count:  # A read that is still waiting has made no attempt.
                self.charge(WAIT_COST_BYTES)
        if is_late := now_us > read.deadline_us:
            read.fail("the deadline passed before this replica could serve the read")
        return is_late

    def _fail_fresh_reads(self, reason: str) -> None:
        failed = [read for read in self._reads if read.round]
        self._reads = [read for read in self._reads if not read.round]
        for read in failed:
            read.fail(reason)


def _load_raft(
    partition: int,
    store: Store,
    state: ReplicaState,
    options: RaftOptions,
    pick: Callable[[int, int], int],
    now_us: int,
) -> SteadyRaft:
    return SteadyRaft(
        partition=partition,
        replica=ReplicaId(state.replica),
        log=RaftLog(store.log_store(partition)),
        hard_state=HardState(state.term, ReplicaId(state.vote)),
        commit=state.applied,
        membership=Membership.unpack(state.membership),
        membership_index=state.membership_index,
        previous_membership=Membership.unpack(state.previous_membership) if state.previous_membership else None,
        previous_index=state.previous_index,
        options=options,
        pick=pick,
        now_us=now_us,
    )
