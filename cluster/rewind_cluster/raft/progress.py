"""A leader's view of one replica: the entries that it has and was sent, and whether it responds.

The invariant is `0 <= match < next`. `match` only grows, because a replica never loses what it has acknowledged. The
states are those of etcd's raft. After an election, a rejection or a lost connection, a follower is probed with one
message at a time. Once it has acknowledged where the logs match, it is sent a pipeline of messages up to a window.

The last message sent can be lost unnoticed. So a follower that leaves a message unanswered for a whole heartbeat
interval counts as `stalled`, and is retried after its next heartbeat reply.
"""

from collections import deque
from dataclasses import dataclass, field
from enum import Enum

from rewind_cluster.raft.messages import ReplicaId
from rewind_cluster.raft.options import FOREVER_US, RaftOptions

NEVER_US = -FOREVER_US


class ProgressState(Enum):
    """The mode in which entries are sent to a follower."""

    PROBE = "probe"
    REPLICATE = "replicate"


PROBE = ProgressState.PROBE  # Looking up an enum member is too slow for the hot path.


@dataclass(slots=True)
class Progress:
    """One replica as its leader sees it."""

    replica: ReplicaId
    voter: bool
    next: int  # The next index to send.
    node: str = ""
    match: int = 0  # The highest index that is known to be durable on the replica and to match our log.
    state: ProgressState = ProgressState.PROBE
    paused: bool = False  # No append is sent, because a probe is unanswered or the connection is down.
    full: bool = False  # The replica's storage is too full to accept events.
    heard_us: int = NEVER_US  # The time of its last message in our term.
    round: int = 0  # The highest heartbeat round that it has answered.
    round_sent: int = 0  # The highest heartbeat round that it was sent.
    commit_sent: int = 0  # The highest commit index that it was sent.
    listening: bool = True  # It is sent each commit index at once, not just with the next append or heartbeat.
    empty_append_due: bool = False  # Its reply to an empty append will show whether earlier ones have arrived.
    heartbeat_due: bool = False  # It needs a heartbeat at once, because its connection has just come up.
    stalled: bool = False
    waiting: bool = False  # An append was unanswered at the last tick.
    answered: bool = False  # It has answered an append since the last tick.
    inflight: deque[tuple[int, int]] = field(default_factory=deque)  # (last index, bytes) of each unanswered append.
    inflight_bytes: int = 0
    # The last index of a rejected pipeline. Further rejections of that pipeline are ignored.
    abandoned_through: int = 0
    # Even a throttled learner is sent extra entries in proportion to the log's growth, so that it gains on the log.
    # The value of `RaftLog.appended_bytes` up to which that growth has been made up for.
    covered_growth_bytes: int = 0

    def window_open(self, options: RaftOptions) -> bool:
        """Return whether the in-flight window has room for another message."""
        return len(self.inflight) < options.inflight_appends_max and self.inflight_bytes < options.inflight_bytes_max

    def sent(self, last: int, size: int) -> None:
        """Record that entries up to `last`, `size` bytes in all, are in flight."""
        self.next = last + 1
        self.inflight.append((last, size))
        self.inflight_bytes += size

    def accepted(self, index: int, *, full: bool) -> None:
        """Record that the log matches and is durable up to `index`, and whether the replica's storage is full.

        A full replica would refuse a pipeline, so it is only probed, at long intervals, until it has space again.
        """
        self.answered = True
        if index < self.match:
            return  # A later reply has overtaken this one.
        self.match = index
        if index >= self.next:
            self.next = index + 1
        if full:
            self.full = True
            self.probe()
            self.paused = True
            return
        self.full = False
        if self.state is PROBE:
            self.state = ProgressState.REPLICATE
            self.paused = False
            self.next = index + 1
        while self.inflight and self.inflight[0][0] <= index:
            self.inflight_bytes -= self.inflight.popleft()[1]

    def refused(self, prev_index: int, guess: int) -> None:
        """Record that the entry at `prev_index` did not match; the logs may agree at `guess`.

        After one lost append, the replica rejects all later ones in the pipeline. Only the first rejection starts a
        probe; `abandoned_through` identifies the others.
        """
        self.answered = True
        if prev_index <= self.match:
            return  # A stale rejection: the replica has matched that index since.
        if self.state is ProgressState.REPLICATE:
            if prev_index >= self.abandoned_through:
                self.abandoned_through = self.next - 1
                self.probe()
            return
        if prev_index != self.next - 1:
            return  # This answers an older probe, or an abandoned pipeline.
        self.next = max(self.match + 1, min(prev_index, guess + 1))
        self.paused = False

    def probe(self) -> None:
        """Abandon the messages in flight, and probe for the last matching index."""
        self.state = ProgressState.PROBE
        self.next = self.match + 1
        self.paused = False
        self.empty_append_due = False
        self.inflight.clear()
        self.inflight_bytes = 0

    def tick(self) -> None:
        """Decide, once per heartbeat interval, whether a message may have been lost."""
        waiting = self.paused or bool(self.inflight)
        self.stalled = waiting and self.waiting and not self.answered
        self.waiting = waiting
        self.answered = False

    def resume(self) -> None:
        """Retry a stalled replica, which has just answered a heartbeat."""
        if not self.stalled:
            return
        self.stalled = False
        if self.state is PROBE:
            self.paused = False
        else:
            self.empty_append_due = True
            self.abandoned_through = 0  # All rejections of the abandoned pipeline have arrived by now.
