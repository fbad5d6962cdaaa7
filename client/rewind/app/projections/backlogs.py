"""Backlogs: the events that a runner has received and not committed, and the choice of its next batch.

A backlog has all selected events between its `start` and the reader's checkpoint, and the stored checkpoint includes
`start` unless it has gone back.
"""

import math
from abc import ABC, abstractmethod
from bisect import bisect_right
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping
from itertools import chain, groupby, pairwise
from operator import attrgetter
from typing import NamedTuple

from rewind.app.base.runtimes import now_s
from rewind.app.projections.checkpoints.base import NO_PARTITION, ClaimedError
from rewind.app.projections.checkpoints.batches import BATCH_BYTES, Batch, BatchSize, batch_ends, size_of
from rewind.app.projections.checkpoints.positions import includes, lowest, origin_of, positions_of
from rewind.app.projections.errors import WentBackError
from rewind.core.base.seen import Seen
from rewind.events import Event
from rewind.tokens import make_token

Commit = Callable[[Batch], Awaitable[str]]

AHEAD_BYTES = 16 << 20  # Nodes send a subscription a quarter of this unasked, so it has events of all partitions.
STEP_EVENTS = 500  # A backlog measures its memory after so many events,
STEP_BYTES = BATCH_BYTES // 4  # or after fewer, if as many of the last ones' size would take more than this.
FIRST_STEP_EVENTS = 8  # Even the largest events then fit into a batch.
CLAIM_PAUSE_S = 0.05  # A partition's holder takes its next events too, so the others need not hurry.


class Backlog(ABC):
    """`is_busy`: `commit` may have more to do, even without further events."""

    is_busy = False

    def __init__(self, start: str, size: BatchSize, commit: Commit) -> None:
        self.start = start
        self._size = size
        self._commit = commit
        self._bytes = 0
        self._step = FIRST_STEP_EVENTS

    @abstractmethod
    def __iter__(self) -> Iterator[Event]:
        """Yield the events, those of each partition in their order."""

    def __bool__(self) -> bool:
        return any(True for _ in self)

    @property
    @abstractmethod
    def room(self) -> int:
        """How many events it takes now."""

    @abstractmethod
    def add(self, events: list[Event]) -> None:
        """Add the reader's next events."""

    def _measure(self, added: list[Event]) -> None:
        if size := size_of(added):
            self._bytes += size
            self._step = max(1, min(STEP_EVENTS, STEP_BYTES * len(added) // size))

    @abstractmethod
    async def commit(self, end: str, seen: Mapping[int, Seen], *, is_complete: bool) -> None:
        """Commit what is ready. `end`: the reader's checkpoint. Unless `is_complete`, an append may lack events."""

    def held_for(self, seconds: float) -> list[int]:  # noqa: ARG002
        """Return the partitions that another runner has held for so long without a commit."""
        return []


class SerialBacklog(Backlog):
    """Commits all events in their order, with the lock on the whole checkpoint. `commit` must commit a whole batch."""

    def __init__(self, start: str, size: BatchSize, commit: Commit) -> None:
        super().__init__(start, size, commit)
        self._events: list[Event] = []
        self._enough = size.events

    def __iter__(self) -> Iterator[Event]:
        return iter(self._events)

    @property
    def room(self) -> int:
        """Steps up to one more batch. While the end of a long append is not found, the events double instead."""
        return min(self._step, self._enough - len(self._events))

    def add(self, events: list[Event]) -> None:
        """Add the reader's next events."""
        self._events += events
        self._measure(events)
        if self._bytes >= BATCH_BYTES:
            self._enough = len(self._events)

    async def commit(self, end: str, seen: Mapping[int, Seen], *, is_complete: bool) -> None:
        """Commit all batches that are ready."""
        rest = Batch(self.start, self._events, end, seen)
        for first, last in pairwise([0, *batch_ends(rest.events, self._size.events, is_complete=is_complete)]):
            batch, rest = rest.split(last - first)
            await self._commit(batch)
        self.start, self._events, self._bytes = rest.start, rest.events, size_of(rest.events)
        self._enough = len(rest.events) + max(self._size.events, len(rest.events))


class _Hold(NamedTuple):
    """Another runner's claim, which this one has met from `since_s` to `last_s`, with the partition at `position`."""

    position: int
    since_s: float
    last_s: float


class ParallelBacklog(Backlog):
    """Commits one partition's events at a time, with a claim on it. `commit` may commit only a part of a batch.

    Each runner receives all events, and drops those that others have committed. It takes the free partition with the
    oldest event, so that the partitions advance together, and none is left over at the end of a rebuild.
    """

    def __init__(self, start: str, size: BatchSize, commit: Commit) -> None:
        super().__init__(start, size, commit)
        self._stored = start  # as last read
        self._queues: dict[int, list[Event]] = {}  # None is empty.
        self._last_partition = NO_PARTITION  # Nodes send whole entries, so only this one's last append may lack events.
        self._holds: dict[int, _Hold] = {}
        self._tried: set[int] = set()  # since its last commit. These come last, so that each partition gets a turn.
        self._needs_more = False  # whether it can neither commit nor wait for others

    def __iter__(self) -> Iterator[Event]:
        return chain.from_iterable(self._queues.values())

    @property
    def room(self) -> int:
        """How many events it takes now."""
        return self._step if self._bytes < AHEAD_BYTES or self._needs_more else 0

    def add(self, events: list[Event]) -> None:
        """Add the reader's next events."""
        for self._last_partition, own in groupby(events, attrgetter("partition")):
            self._queues.setdefault(self._last_partition, []).extend(own)
        self._measure(events)
        self._needs_more = False

    def held_for(self, seconds: float) -> list[int]:
        """Return the partitions that another runner has held for so long without a commit."""
        holds = self._holds.copy().items()
        return sorted(each for each, hold in holds if each != NO_PARTITION and hold.last_s >= hold.since_s + seconds)

    async def commit(self, end: str, seen: Mapping[int, Seen], *, is_complete: bool) -> None:
        """Try to commit one batch."""
        if not self.start or origin_of(self.start) != origin_of(end):
            await self._store_positions(Batch(self.start, list(self), end, seen, NO_PARTITION).split(0)[0])
            return
        self._drop_committed(end)
        paused = {each for each, hold in self._holds.items() if now_s() < hold.last_s + CLAIM_PAUSE_S}
        batch = None if NO_PARTITION in paused else self._next_batch(end, seen, paused, is_complete=is_complete)
        self.is_busy, self._needs_more = batch is not None, batch is None and not paused
        if batch is not None:
            await self._try(batch)
            self._drop_committed(end)

    async def _store_positions(self, batch: Batch) -> None:
        """Give the checkpoint positions in this cluster, which it lacks at first, after a rebuild and a restore."""
        try:
            self._stored, self.start, self.is_busy = await self._commit(batch), batch.end, True
        except ClaimedError as claimed:
            if claimed.stored != self.start:
                raise WentBackError from None
            self._note_holds(self._queues, {})
            self.is_busy = False

    async def _try(self, batch: Batch) -> None:
        assert batch.claim is not None
        try:
            self._stored = await self._commit(batch)
        except ClaimedError as claimed:
            if not includes(claimed.stored, self.start):
                raise WentBackError from None
            self._stored, held = claimed.stored, [NO_PARTITION, *self._queues] if claimed.is_whole else [batch.claim]
            self._note_holds(held, positions_of(claimed.stored))
        else:
            self._holds.pop(batch.claim, None)
            self._holds.pop(NO_PARTITION, None)
            self._tried.clear()

    def _note_holds(self, partitions: Iterable[int], positions: Mapping[int, int]) -> None:
        for each in partitions:
            hold = self._holds.get(each) or _Hold(positions.get(each, -1), now_s(), 0)
            self._holds[each] = hold._replace(last_s=now_s())
            self._tried.add(each)

    def _drop_committed(self, end: str) -> None:
        self.start, positions = lowest(self._stored, end), positions_of(self._stored)
        for partition, queue in list(self._queues.items()):
            if count := bisect_right(queue, positions[partition], key=attrgetter("position")):
                self._bytes -= size_of(queue[:count])
                del queue[:count]
            if not queue:
                del self._queues[partition]
        for partition, hold in list(self._holds.items()):
            if partition != NO_PARTITION and (partition not in self._queues or hold.position != positions[partition]):
                del self._holds[partition]

    def _next_batch(self, end: str, seen: Mapping[int, Seen], paused: set[int], *, is_complete: bool) -> Batch | None:
        """Return a batch that also moves the partitions without events, whose positions need no claim."""
        start, ends = positions_of(self.start), positions_of(end)
        passed = start | {each: at for each, at in ends.items() if each not in self._queues}
        for partition in sorted(self._queues.keys() - paused, key=self._rank):
            queue = self._queues[partition]
            if count := self._ready(queue, is_complete=is_complete or partition != self._last_partition):
                last = queue[count].position - 1 if count < len(queue) else ends[partition]
                own_end = make_token(origin_of(end), passed | {partition: last})
                return Batch(self.start, queue[:count], own_end, seen, partition)
        return (
            None if passed == start else Batch(self.start, [], make_token(origin_of(end), passed), seen, NO_PARTITION)
        )

    def _rank(self, partition: int) -> tuple[float, int]:
        hold = self._holds.get(partition) if partition in self._tried else None
        return hold.last_s if hold else -math.inf, self._queues[partition][0].timestamp

    def _ready(self, queue: list[Event], *, is_complete: bool) -> int:
        """Return the size of a queue's first batch, or 0 if its end has not arrived. It looks at few events."""
        limit = self._size.events
        count, ends = limit, list[int]()
        while not ends and count < len(queue):
            ends = batch_ends(queue[: count + 1], limit, is_complete=False)
            count *= 2
        return next(iter(ends or batch_ends(queue, limit, is_complete=is_complete)), 0)
