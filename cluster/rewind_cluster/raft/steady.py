"""The steady state: short forms of `step` and `take`, for a group that only replicates entries and confirms reads.

Each method checks its own precondition on the replica's current state. If that does not hold, it says so, and the
driver calls the general method in its place. So there is no state to enter or to leave, and no other way for elections,
probes, conflicts and changes of membership. The short forms decide nothing themselves:

- `RaftLog.append` checks that an entry continues the log.
- `Raft._answer_append` limits a follower's commit index, and queues its reply where a newer term drops it.
- `Raft._advance_commit` counts the voters and checks the entry's term.
- `Raft._send` begins and confirms ReadIndex rounds.
"""

from typing import TypeAlias

from rewind_cluster.entry import RECORDS, Entry
from rewind_cluster.errors import DamagedError
from rewind_cluster.raft.messages import (
    NOBODY,
    TIMESTAMP_MAX,
    AppendReply,
    Envelope,
    Heartbeat,
    HeartbeatReply,
    InlineAppend,
    InlineMessage,
    ReplicaId,
)
from rewind_cluster.raft.outbox import Output
from rewind_cluster.raft.raft import Raft

# A steady replica's output: the fields `early`, `late`, `entries` and `reads` of `Output`.
SteadyOutput: TypeAlias = tuple[list[Envelope], list[Envelope], list[Entry], list[tuple[int, int]]]


class SteadyRaft(Raft):
    """`Raft` with the short forms. A driver may mix them freely with the general methods."""

    # The term, vote and leader at the last `take`. It is None if there was no leader, or no second voter.
    _taken_under: tuple[int, ReplicaId, ReplicaId] | None = None

    def step_follower(self, sender: ReplicaId, message: InlineMessage, now_us: int) -> bool:
        """Handle a heartbeat of our leader, or entries that continue our log; return False to leave it to `step`."""
        if message.term != self.term or sender != self.leader or self.led_term or self.quarantined:
            return False
        log, self._now_us, self.has_output = self.log, now_us, True
        if type(message) is InlineAppend:
            if message.prev_index != log.last_index or not message.prev_term == log.last_term == self.term:
                return False
            if self.storage_full or not self._extend_log(message.entries):
                return False
            self._hear_leader(sender)
            self._answer_append(sender, AppendReply(self.term, log.last_index, False, 0, 0, False), message.commit)
            return True
        if type(message) is Heartbeat and message.commit <= log.last_index:
            self._on_heartbeat(sender, message)
            return True
        return False

    def _extend_log(self, frames: list[bytes]) -> bool:
        """Append ordinary entries of this term, and return False at any other. `step` will skip those before it."""
        try:
            for frame in frames:
                entry = Entry.decode(frame)
                if entry.kind is not RECORDS or entry.horizon or entry.term != self.term:
                    return False
                if entry.timestamp + entry.event_count > TIMESTAMP_MAX:
                    return False
                self.log.append(entry)
        except DamagedError:
            return False  # The general way finds out whether the message or the log is at fault.
        return True

    def step_leader(self, sender: ReplicaId, message: InlineMessage, now_us: int) -> bool:
        """Handle a follower's reply of our term; return False to leave it to `step`.

        A leader may have to step down when it commits a change of membership, so that is not steady.
        """
        leadership = self._leadership
        if leadership is None or message.term != self.term or sender not in leadership.followers:
            return False
        if self.memberships.newest_index > self.commit or self.replica not in self.memberships.newest.voters:
            return False
        self._now_us = now_us
        if type(message) is AppendReply:
            had_output = self.has_output
            if leadership.append_answered(sender, message, now_us):
                self._advance_commit(leadership)
            self.has_output = had_output or not leadership.is_quiet(self.commit, now_us)
            return True
        if type(message) is HeartbeatReply:
            self.has_output = True
            leadership.heartbeat_answered(sender, message, now_us)
            return True
        return False

    def take(self) -> Output:
        """Return what is to be sent and written since the last call."""
        replicates = self.leader != NOBODY and len(self.memberships.newest.voters) > 1
        self._taken_under = (self.term, self.vote, self.leader) if replicates else None
        return super().take()

    def take_steady(self, now_us: int) -> SteadyOutput | None:
        """Like `take`, if there is nothing to write but entries at the log's end. Otherwise return None.

        All earlier outputs must be durable. The driver sends `early`, writes and syncs `entries`, and sends `late`,
        with no step in between. It reports the sync to `RaftLog.mark_persisted` instead of `persisted`, because the
        sync commits nothing: a majority needs a follower, and none has answered yet.
        """
        log, self._now_us = self.log, now_us
        if (self.term, self.vote, self.leader) != self._taken_under:
            return None
        if self.memberships.changed or log.truncated_from is not None:
            return None
        reads = [] if self._leadership is None else self._send(self._leadership, is_steady=True)
        if self.quarantined:
            return None
        self.has_output = False
        early, late = self._outbox.drain()
        return early, late, log.take_unwritten()[1], reads
