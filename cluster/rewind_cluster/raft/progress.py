"""A leader's view of one replica: what it has, what it was sent, and whether it answers.

The invariant is `0 <= match < next`. `match` only grows: a replica never loses what it has acknowledged. The states
are those of etcd's raft: after an election, a refusal or a lost connection a follower is probed, one message at a
time; once it has acknowledged where the logs meet, it is sent a pipeline of messages up to a window.

The last message sent can be lost unnoticed. So a follower that leaves something unanswered for a whole heartbeat
interval counts as `stalled`, and is asked again after its next heartbeat reply.
"""

from collections import deque
from dataclasses import dataclass, field
from enum import Enum

from rewind_cluster.raft.messages import ReplicaId
from rewind_cluster.raft.options import FOREVER_US, RaftOptions

NEVER_US = -FOREVER_US


class ProgressState(Enum):
    """How entries are sent to a follower."""

    PROBE = "probe"
    REPLICATE = "replicate"


PROBE = ProgressState.PROBE  # for the hot path: looking up a member of an enum is slow


@dataclass(slots=True)
class Progress:
    """One replica as its leader sees it."""

    replica: ReplicaId
    voter: bool
    next: int  # the index to be sent next
    match: int = 0  # the highest index known to be durable there and equal to ours
    state: ProgressState = ProgressState.PROBE
    paused: bool = False  # a probe is unanswered, or the connection is down: nothing is sent until it is resumed
    full: bool = False  # its storage takes no events
    heard_us: int = NEVER_US  # when it last sent us something in our term
    round: int = 0  # the highest round of heartbeats it has answered
    round_sent: int = 0  # the highest round it was asked to answer
    commit_sent: int = 0  # the highest commit index it was sent
    listening: bool = True  # it is sent each commit at once, else with the next entry or heartbeat
    empty_append_due: bool = False  # owed an empty message that shows whether what was sent has arrived
    heartbeat_due: bool = False  # owed a heartbeat at once, because its connection has just come up
    stalled: bool = False
    waiting: bool = False  # something was unanswered at the last tick
    answered: bool = False  # since the last tick
    inflight: deque[tuple[int, int]] = field(default_factory=deque)  # last index and bytes of each unanswered message
    inflight_bytes: int = 0
    abandoned_through: int = 0  # the last index of a rejected pipeline, whose other messages may be rejected too
    outrun_bytes: int = 0  # bytes of the log's growth that its catch-up has already covered

    def window_open(self, options: RaftOptions) -> bool:
        """Return whether the in-flight window has room for another message."""
        return len(self.inflight) < options.inflight_appends_max and self.inflight_bytes < options.inflight_bytes_max

    def sent(self, last: int, size: int) -> None:
        """Record that entries up to `last`, `size` bytes in all, are in flight."""
        self.next = last + 1
        self.inflight.append((last, size))
        self.inflight_bytes += size

    def accepted(self, index: int, *, full: bool) -> None:
        """Record that the log matches and is durable up to `index`, and whether the replica's storage is full."""
        self.answered = True
        if index < self.match:
            return  # An old answer, overtaken by a later one.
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
        """Record that the entry at `prev_index` did not match; the logs may agree at `guess`."""
        self.answered = True
        if prev_index <= self.match:
            return  # A stale rejection: the replica has matched that index since.
        if self.state is ProgressState.REPLICATE:
            if prev_index >= self.abandoned_through:
                self.abandoned_through = self.next - 1
                self.probe()
            return
        if prev_index != self.next - 1:
            return  # The answer to an older probe, or to a pipeline that is given up.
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
            self.abandoned_through = 0  # all rejections of that pipeline have arrived by now
