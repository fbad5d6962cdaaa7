"""A claim's backlogs while retention forgets streams and their names are reused, in seeded runs.

The member skips expired events. Its feed lags, and the answers to its reads arrive late.
"""

from collections import deque
from random import Random
from types import SimpleNamespace
from typing import Any

import pytest

from rewind.core.base.request_types import StreamChunk
from rewind.core.base.rows import Filter
from rewind.core.feed import Batch
from rewind.core.groups.claim import ClaimTerms, HeldEvent, PartitionClaim
from rewind.core.groups.requests import _backlog_gap
from rewind.core.groups.window import BacklogGap
from rewind.core.reading.rereader import CopyLease, Missing
from rewind.events import Event
from rewind_cluster.protocol.group_messages import Backlog, ClaimIs

STREAMS = "ab"
WINDOW = 4
NOW_US = 1
LEASE = CopyLease(NOW_US + 1)


class Run:
    """One partition's log and a claim on it. `expired` is the watermark."""

    def __init__(self, seed: int) -> None:
        self.random = Random(seed)
        self.log: list[Event] = []
        self.expired = self.fed = 0
        granted = ClaimIs(0, 1, epoch=1, checkpoint=0, settled=[], attempts=[], replays=[])
        self.claim = PartitionClaim(granted, ClaimTerms(Filter(), 10, WINDOW, NOW_US, NOW_US), lambda _: None, None)
        self.answers: deque[tuple[Backlog, BacklogGap | list[Event]]] = deque()
        self.held: list[HeldEvent] = []
        self.delivered: list[Event] = []

    def left(self, stream: str) -> list[Event]:
        return [event for event in self.log[self.expired :] if event.stream == stream]

    def append(self) -> None:
        stream = self.random.choice(STREAMS)
        for _ in range(self.random.randint(1, 4)):
            version = left[-1].version + 1 if (left := self.left(stream)) else 1
            self.log.append(Event(stream, version, "T", b"", 0, len(self.log) + 1, 1, b"", None))

    def expire(self) -> None:
        self.expired = max(self.expired, len(self.log) - self.random.choice((0, 0, 3, 8)))

    def feed(self) -> None:
        events = self.log[max(self.fed, self.expired) :]
        rows: Any = SimpleNamespace(count=len(events), events=lambda: events)
        self.fed = len(self.log)
        self.claim.put(Batch(None, rows, self.fed, 0, None, lease=LEASE))

    def take(self) -> None:
        if held := self.claim.take(NOW_US, in_batch=False):
            self.held.append(held)
            self.delivered.append(held.event)

    def ack(self) -> None:
        if self.held:
            self.claim.ack(self.held.pop(self.random.randrange(len(self.held))), NOW_US)

    def evict(self) -> None:
        self.claim._evict(self.claim.window.queues)

    def read(self) -> None:
        for backlog in self.claim.begin_reads(len(STREAMS)):
            self.answers.append((backlog, self._answer(backlog)))

    def _answer(self, backlog: Backlog) -> BacklogGap | list[Event]:
        left = self.left(backlog.stream)
        version, first_version = (left[-1].version, left[0].version) if left else (0, 1)
        events = [event for event in left if backlog.version <= event.version <= backlog.last_version][:3]
        chunk = StreamChunk(events, len(self.log), False, version, first_version, 1, self.expired)
        answer = _backlog_gap(backlog, chunk) or events
        assert answer, f"{backlog} asks for a version that its stream has not reached"
        return answer

    def receive(self) -> None:
        if self.answers:
            self.claim.end_read(*self.answers.popleft(), LEASE, NOW_US)


@pytest.mark.parametrize("first_seed", [0, 100])
def test_each_event_that_is_left_is_delivered_once_and_in_order(first_seed: int) -> None:
    for seed in range(first_seed, first_seed + 100):
        run = Run(seed)
        draining = [run.feed, run.take, run.ack, run.read, run.receive]
        actions = [*draining, run.append, run.expire, run.evict]
        weights = [run.random.choice((1, 3, 9)) for _ in draining] + [3, 1, 3]

        for action in run.random.choices(actions, weights, k=150):
            action()
            run.claim.check()
        for action in draining * 2 * len(run.log):
            action()

        assert {*run.log[run.expired :]} <= {*run.delivered}, seed
        assert not run.claim.window.unread, seed
        for stream in STREAMS:
            positions = [event.position for event in run.delivered if event.stream == stream]
            assert positions == sorted(set(positions)), seed


@pytest.mark.parametrize(("expired", "cause"), [(15, Missing.DELETED), (16, Missing.EXPIRED)])
def test_a_truncation_does_not_hide_that_a_backlog_has_expired(expired: int, cause: Missing) -> None:
    backlog = Backlog("a", 3, 4, position=16, exact=True)
    chunk = StreamChunk([], 40, False, version=15, first_version=13, truncated=13, expired=expired)

    assert _backlog_gap(backlog, chunk) == BacklogGap(cause, 13, expired + 1)
