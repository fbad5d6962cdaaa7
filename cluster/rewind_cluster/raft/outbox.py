"""A replica's output to its driver: messages to send and state to persist.

In each loop iteration the driver calls `take()`; sends `early`; writes the `Output` in one transaction and syncs it;
calls `persisted(token)`; sends `late`; and calls `take()` again. `late` holds votes and acknowledgements, which must
not be sent before the state behind them is durable.
"""

from msgspec import Struct, field
from msgspec.structs import replace

from rewind_cluster.entry import Entry
from rewind_cluster.errors import DamagedError
from rewind_cluster.raft.messages import NOBODY, AppendReply, Envelope, HeartbeatReply, Message, ReplicaId


class HardState(Struct, frozen=True):
    """Raft's persistent state: the current term, and the vote in it."""

    term: int
    vote: ReplicaId


class PersistenceToken(Struct, frozen=True):
    """The state that an `Output` makes durable: the term, the vote, and the log up to (`index`, `index_term`)."""

    term: int
    vote: ReplicaId
    index: int
    index_term: int


NO_TOKEN = PersistenceToken(0, NOBODY, 0, 0)


class Output(Struct):
    """One turn's output. `reads`: (round, index) pairs; serve reads up to that round once the index is applied."""

    token: PersistenceToken = NO_TOKEN
    early: list[Envelope] = field(default_factory=list)
    late: list[Envelope] = field(default_factory=list)
    reads: list[tuple[int, int]] = field(default_factory=list)
    truncate_from: int | None = None
    entries: list[Entry] = field(default_factory=list)
    writes: bool = False  # whether there is anything to make durable
    hard_state: HardState | None = None
    membership_changed: bool = False
    damage: DamagedError | None = None  # found in this replica, which has quarantined itself


class Outbox:
    """The messages of one loop iteration. Replies to the leader that a later one supersedes are dropped."""

    def __init__(self, partition: int, replica: ReplicaId) -> None:
        self._partition = partition
        self._replica = replica
        self._early: list[Envelope] = []
        self._late: list[Envelope] = []
        self._leader = NOBODY  # to whom the answers below are owed
        self._heartbeat_reply: HeartbeatReply | None = None
        self._acknowledgement: AppendReply | None = None
        self._refusal: AppendReply | None = None

    def send_early(self, to: ReplicaId, message: Message) -> None:
        """Queue a message that does not depend on unsynced state."""
        self._early.append(Envelope(self._partition, self._replica, to, message))

    def send_late(self, to: ReplicaId, message: Message) -> None:
        """Queue a message to be sent after the sync."""
        self._late.append(Envelope(self._partition, self._replica, to, message))

    def answer_heartbeat(self, to: ReplicaId, reply: HeartbeatReply) -> None:
        """Queue a heartbeat reply. It need not wait for the sync, because it only confirms that the term was known."""
        self._leader = to
        owed = self._heartbeat_reply
        if owed is not None and owed.round > reply.round:
            reply = replace(reply, round=owed.round)
        self._heartbeat_reply = reply

    def answer_append(self, to: ReplicaId, reply: AppendReply) -> None:
        """Queue an append reply, to be sent after the sync."""
        self._leader = to
        if reply.rejected:
            self._refusal = reply
        elif self._acknowledgement is None or self._acknowledgement.index <= reply.index:
            self._acknowledgement = reply

    def forget_answers(self) -> None:
        """Drop the answers owed to a leader that is superseded: what they acknowledge may be truncated by now."""
        self._heartbeat_reply = self._acknowledgement = self._refusal = None

    def drain(self) -> tuple[list[Envelope], list[Envelope]]:
        """Return the early and the late messages, once."""
        if self._heartbeat_reply is not None:
            self.send_early(self._leader, self._heartbeat_reply)
            self._heartbeat_reply = None
        if self._acknowledgement is not None:
            self.send_late(self._leader, self._acknowledgement)
            self._acknowledgement = None
        if self._refusal is not None:
            self.send_late(self._leader, self._refusal)
            self._refusal = None
        messages = self._early, self._late
        self._early, self._late = [], []
        return messages
