"""One replica of a partition: its consensus core, its log on disk, and how both go through a turn of the node's loop.

A turn takes a replica through these steps: `step`, `tick` and the requests of clients; `follow_role` and, at a leader,
`answer`, for what has been committed; `flush`, which says what may be sent before the disk; `persist`, which puts what
the turn owes into the store and applies what has been committed; when the store has committed, `persisted`, which says
what had to wait for that; and `end_turn`. A step with nothing to do is not entered: after each wait the caches are
cold, and what an append takes is decided by how many functions stand between one message and the next. What the log
means is for the subclasses to say.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import ParamSpec

from rewind_cluster.entry import Entry
from rewind_cluster.errors import DamagedError
from rewind_cluster.raft.log import RaftLog
from rewind_cluster.raft.membership import MEMBERS_MAX, Membership
from rewind_cluster.raft.messages import Envelope, ReplicaId
from rewind_cluster.raft.options import RaftOptions
from rewind_cluster.raft.outbox import HardState, Output
from rewind_cluster.raft.raft import Raft
from rewind_node.storage.store import ReplicaState, Store

APPLY_ENTRIES_MIN = 32  # that a follower gathers where nobody waits: with cold caches one costs as much as ten
APPLY_BYTES_MIN = 256 * 1024  # or fewer, of this size
APPLY_BYTES_MAX = 4 * 1024 * 1024  # of entries applied in one turn: a replica that catches up must not stall the others
READS_MAX = 10_000  # waiting at one replica; beyond it reads are refused as `OVERLOADED`
BEHIND_ENTRIES_MAX = 10_000  # to apply at an elected replica: half a second, in which another would lead since long
TAIL_SLICE_BYTES = 4 * 1024 * 1024
REPAIR_BYTES_MAX = 1024 * 1024
REPAIR_ENTRIES_MAX = 512
SENDERS_MAX = MEMBERS_MAX  # replicas that may speak before the membership here names them; more are made up

P = ParamSpec("P")


@dataclass(slots=True)
class PendingRead:
    """A read that waits: for a read-index round (0: for none), then for the index that it told, and to be `ready`."""

    round: int
    deadline_us: int
    ready: Callable[[], bool]
    serve: Callable[[], None]
    fail: Callable[[str], None]
    index: int | None = None


class Replica(ABC):
    """What every partition's replica does, whatever its log means."""

    def __init__(
        self, partition: int, store: Store, options: RaftOptions, pick: Callable[[int, int], int], now_us: int
    ) -> None:
        state = store.known_state(partition)
        self.partition = partition
        self.store = store
        self.applied = state.applied
        self.damage: str | None = None
        self.raft = _load_raft(partition, store, state, options, pick, now_us)
        self.led_term = 0  # in which this replica leads and takes requests, as `follow_role` left it; 0 for none
        self.handed_over = 0, 0  # its last hand-over before it loses its vote: the membership's index, and the term
        self.owed: list[Output] = []  # what waits for the disk
        self._must_commit = False  # something in it has to be made durable
        self._state_changed = False  # so that it has to be put into the store anew
        self._stored_mark = state.applied  # as the stored state has it
        self._reads: list[PendingRead] = []
        self._reads_left = False  # more of them can be served, in the next turn
        self._applies_late = False  # as a follower with entries to acknowledge, to which nobody listens
        self.logged_bytes = 0  # since this replica was loaded
        self.reads_taken = 0  # likewise
        self._applied_bytes = 0  # what of them there was when entries were last applied
        self._stepped_aside = False
        self.senders: dict[ReplicaId, str] = {}  # nodes of members that the membership here does not name yet

    # What subclasses say.

    @abstractmethod
    def apply_entry(self, entry: Entry) -> None:
        """Apply a committed entry to the state, raising `DamagedError` where it does not fit."""

    @abstractmethod
    def lead(self) -> None:
        """Begin to lead: everything committed has been applied, and what the log holds beyond is short."""

    @abstractmethod
    def resign(self) -> None:
        """End leading: answer everybody who waits."""

    @abstractmethod
    def close_turn(self, wall_us: int) -> None:
        """Propose what this turn has gathered."""

    @abstractmethod
    def reads_ready(self, number: int) -> None:
        """Take in that the read-index rounds up to `number` have succeeded."""

    @property
    def answers_full(self) -> bool:
        """Whether this turn has answered reads with as many bytes as a turn may."""
        return False

    @property
    def wants_turn(self) -> bool:
        """Whether something waits for the next turn to be proposed."""
        return False

    @abstractmethod
    def settle_refusals(self) -> None:
        """Do what waited at a leader for the log to be applied so far."""

    @property
    @abstractmethod
    def checkpointed(self) -> int:
        """The index that the state as it is stored leads to, at most `applied`."""

    @property
    def untidy(self) -> bool:
        """Whether what is stored should be brought into order, when there is time."""
        return False

    @abstractmethod
    def checkpoint(self, now_us: int) -> None:
        """Bring the stored state closer to the applied one, or into order, by a slice at most."""

    @abstractmethod
    def finish_checkpoint(self) -> None:
        """Bring the stored state up to the applied one."""

    # The turn.

    @property
    def leading(self) -> bool:
        """Whether this replica leads and may take requests."""
        return self.led_term != 0 and self.led_term == self.raft.led_term

    def follow_role(self) -> None:
        """Begin or end leading, as the consensus core says."""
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
        """Whether what is committed has been applied, and the tail of the log beyond it is short.

        A tail that a follower has in memory is what its leader had under way. Who was started or repaired since may
        hold much more, of which it does not know yet that it is committed; an entry of its own term tells.
        """
        tail_in_memory = self.raft.log.first_cached <= self.applied + 1
        return self.applied >= self.raft.commit and (tail_in_memory or self.raft.committed_in_term)

    def _step_aside(self, now_us: int) -> None:
        """Hand over, if elected with much to apply: another voter may be able to lead at once.

        It is done once: replicas that all have much to apply must not pass it round.
        """
        is_behind = self.raft.committed_in_term and self.raft.commit - self.applied > BEHIND_ENTRIES_MAX
        if is_behind and not self._stepped_aside:
            self._stepped_aside = self.raft.transfer(None, now_us)

    def heard(self, sender: ReplicaId, node: str) -> None:
        """Note the node of a replica that the membership here does not name yet, so that it can be answered."""
        if sender in self.raft.membership.members:
            self.senders.pop(sender, None)
            return
        if sender not in self.senders and len(self.senders) >= SENDERS_MAX:
            del self.senders[next(iter(self.senders))]
        self.senders[sender] = node

    def answer(self) -> bool:
        """Answer, as a leader, for what has been committed; return whether new appends were gathered."""
        return False

    def flush(self, wall_us: int) -> list[Envelope]:
        """Close the turn's gathering and return what may leave before the disk."""
        if self.led_term:
            self.close_turn(wall_us)
        return self._take()

    def _take(self) -> list[Envelope]:
        output = self.raft.take()
        if output.reads:
            self._confirm_reads(output.reads)
        if output.writes:
            self.owed.append(output)
            self._must_commit = True
        elif output.late:
            self.owed.append(output)
        if output.hard_state is not None or output.membership_changed:
            self._state_changed = True
        if output.damage is not None:
            self.quarantine(str(output.damage))
        return output.early

    def persist(self, now_us: int) -> bool:
        """Put what the turn owes into the store, apply what is committed; return whether it must be durable now."""
        must_commit, self._must_commit = self._must_commit, False
        if must_commit:
            self._put_log()
        self._applies_late = must_commit and not self.raft.led_term and not self.raft.listens(now_us)
        if not self._applies_late:
            self._advance(now_us)
        if self._state_changed and not self.guard(self.put_state):
            self._withhold()
        self._reads_left = bool(self._reads) and self._serve_reads(now_us)
        return must_commit

    def end_turn(self, now_us: int) -> int:
        """Do what a follower has put off, because its acknowledgement was waited for and this was not.

        Few entries are left until there are more, or a turn has none to acknowledge. Returns when this replica next
        needs a turn, whatever arrives: the clock's time in microseconds, 0 for at once.
        """
        if (
            self._applies_late
            and not self.owed
            and (
                self.raft.commit - self.applied >= APPLY_ENTRIES_MIN
                or self.logged_bytes - self._applied_bytes >= APPLY_BYTES_MIN
            )
        ):
            self._applies_late = False
            self._advance(now_us)
            if self._state_changed:
                self.guard(self.put_state)
        if (
            self.owed
            or self._reads_left
            or (self.led_term and self.wants_turn)
            or (self.applied < self.raft.commit and self.damage is None and not self._applies_late)
        ):
            return 0
        return self.raft.deadline_us

    def _advance(self, now_us: int) -> None:
        """Apply what is committed, and do what waits for that or has time."""
        self._applied_bytes = self.logged_bytes
        try:
            if self.applied < self.raft.commit and self.damage is None:
                self._apply()
            if self.led_term:
                self.settle_refusals()
            elif self.raft.led_term:
                self.follow_role()
                self._step_aside(now_us)
            if self.damage is None:
                self.checkpoint(now_us)
        except DamagedError as error:
            self.quarantine(str(error))
        if self._stored_mark != self.checkpointed:
            self._state_changed = True

    def _withhold(self) -> None:
        """Let nothing leave that waits for what is owed to be durable: it could not be stored."""
        self.owed.clear()
        self._state_changed = False

    def _put_log(self) -> None:
        try:
            for output in self.owed:
                if output.truncate_from is not None:
                    assert output.truncate_from > self.applied
                    self.store.truncate(self.partition, output.truncate_from)
                if output.entries:
                    self.store.append_entries(self.partition, output.entries)
                    for entry in output.entries:
                        self.logged_bytes += len(entry.data)
        except DamagedError as error:
            self.quarantine(str(error))
            self._withhold()

    def persisted(self) -> list[Envelope]:
        """Return what may leave now that the store has committed what was put."""
        owed, self.owed = self.owed, []
        envelopes: list[Envelope] = []
        for output in owed:
            envelopes += output.late
            self.raft.persisted(output.mark)
        if self.raft.has_output:
            envelopes += self._take()
        return envelopes

    def put_state(self) -> None:
        """Put term, vote, membership and the mark of the last checkpoint into the store."""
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
        )
        self.store.put_replica_state(self.partition, state)
        self._stored_mark, self._state_changed = state.applied, False

    # Applying.

    def _apply(self) -> None:
        """Apply committed entries, a bounded number of bytes."""
        size = 0
        while self.applied < self.raft.commit and size < APPLY_BYTES_MAX:
            for entry in self.raft.log.slice(self.applied + 1, self.raft.commit, APPLY_BYTES_MAX):
                self.apply_entry(entry)
                self.applied = entry.index
                size += len(entry.data)

    def guard(self, action: Callable[P, object], *arguments: P.args, **options: P.kwargs) -> bool:
        """Run `action`; damage that it meets puts the replica under quarantine. Return whether it went well.

        Whoever calls this outside a turn's steps touches the replica then, for its node looks at those it has touched.
        """
        try:
            action(*arguments, **options)
        except DamagedError as error:
            self.quarantine(str(error))
            return False
        return True

    def quarantine(self, why: str) -> None:
        """Take this replica out of voting, leading and serving: a byte of it is not what it was.

        The node then repairs what is stored, see `rewind_node.partition.repair`, and loads the replica anew.
        """
        if self.damage is None:
            self.damage = why
        self.close(f"this replica is under repair: {why}")

    def close(self, why: str) -> None:
        """Promise and serve nothing more."""
        self.raft.quarantine()
        self.follow_role()
        reads, self._reads = self._reads, []
        for read in reads:
            read.fail(why)

    def committed_entries(self, first: int, last: int) -> list[bytes]:
        """Return committed entries for another replica's repair, as many as one message may hold."""
        last = min(last, self.raft.commit)
        if not 1 <= first <= last:
            return []
        return [entry.data for entry in self.raft.log.slice(first, last, REPAIR_BYTES_MAX)][:REPAIR_ENTRIES_MAX]

    def tail(self) -> Iterator[Entry]:
        """Yield the entries after the applied ones."""
        log = self.raft.log
        index = self.applied
        while index < log.last_index:
            for entry in log.slice(index + 1, log.last_index, TAIL_SLICE_BYTES):
                yield entry
                index = entry.index

    # Reads.

    def add_read(self, read: PendingRead, *, fresh: bool) -> bool:
        """Let a read wait; a fresh one for a read-index round that begins after it. Return False if too many do."""
        if len(self._reads) >= READS_MAX:
            return False
        if fresh:
            read.round = self.raft.read()
        else:
            read.index = 0
        self._reads.append(read)
        self.reads_taken += 1
        return True

    @property
    def reads_waiting(self) -> bool:
        """Whether reads wait here."""
        return bool(self._reads)

    def _confirm_reads(self, rounds: list[tuple[int, int]]) -> None:
        """Give the reads that waited for these read-index rounds the index to wait for."""
        for number, index in rounds:
            self.reads_ready(number)
            for read in self._reads:
                if read.index is None and read.round <= number:
                    read.index = index

    def _serve_reads(self, now_us: int) -> bool:
        """Serve the reads that may be, as many as fit into a turn, and return whether others may be in the next one."""
        if self.damage is not None:
            self.quarantine(self.damage)
            return False
        reads, self._reads = self._reads, []
        for place, read in enumerate(reads):
            if self.answers_full:
                self._reads += reads[place:]
                return True
            try:
                if not self._serve_read(read, now_us):
                    self._reads.append(read)
            except DamagedError as error:
                self._reads += reads[place:]
                self.quarantine(str(error))
                return False
        return False

    def _serve_read(self, read: PendingRead, now_us: int) -> bool:
        """Serve a read or fail it, and return whether it is done with."""
        if read.index is not None and read.index <= self.applied and read.ready():
            read.serve()
        elif now_us > read.deadline_us:
            read.fail("the deadline passed before this replica could serve the read")
        else:
            return False
        return True

    def _fail_fresh_reads(self, why: str) -> None:
        failed = [read for read in self._reads if read.round]
        self._reads = [read for read in self._reads if not read.round]
        for read in failed:
            read.fail(why)


def _load_raft(
    partition: int,
    store: Store,
    state: ReplicaState,
    options: RaftOptions,
    pick: Callable[[int, int], int],
    now_us: int,
) -> Raft:
    return Raft(
        partition,
        ReplicaId(state.replica),
        RaftLog(store.log_store(partition)),
        HardState(state.term, ReplicaId(state.vote)),
        state.applied,
        Membership.unpack(state.membership),
        state.membership_index,
        Membership.unpack(state.previous_membership) if state.previous_membership else None,
        state.previous_index,
        options,
        pick,
        now_us,
    )
