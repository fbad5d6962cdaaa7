"""The merge of a context's partitions into one order, and the checkpoint of its consumer.

The caller adds each partition's ranges in order, and names a watermark: a timestamp up to which it has added all events
of all partitions. The events up to the watermark are concatenated by partition and sorted by timestamp. Python's sort
is stable, so equal timestamps stay in the order of their partitions, and it merges ascending runs in C.

A partition's checkpoint is the position just before its next undelivered event, so it covers filtered events too.
"""

from bisect import bisect_right
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from itertools import islice
from operator import attrgetter, length_hint

from rewind.core.rows import EventList, Rows
from rewind.events import Event

timestamp_of: Callable[[Event], int] = attrgetter("timestamp")


@dataclass(slots=True)
class _Range:
    """The events of a range that wait for the watermark. They are decoded only when the range is its queue's first."""

    rows: Rows | EventList
    after: int  # the position before its first waiting event
    on_released: Callable[[], None] | None
    events: list[Event] | None = None


@dataclass(slots=True)
class _Queue:
    """The waiting ranges of one partition, which was added up to position `through`."""

    through: int
    ranges: deque[_Range] = field(default_factory=deque)
    count: int = 0  # of their events


class Merge:
    """A merge that starts after `positions`. With `reverse`, events descend, and `positions` has no meaning."""

    def __init__(self, positions: Mapping[int, int], *, reverse: bool = False) -> None:
        self._reverse = reverse
        self._queues = {partition: _Queue(positions[partition]) for partition in sorted(positions, reverse=reverse)}
        self._released: list[Event] = []  # in order
        self._iterator = iter(self._released)  # its length tells how many were delivered, at no cost per event
        self._output: Iterator[Event] = self._iterator
        self._allowed = 0  # how many of the released events may be delivered
        self._undelivered: dict[int, list[int]] | None = None  # their positions by partition, the next one last …
        self._counted = 0  # … when so many had been delivered

    def add(self, rows: Rows | EventList, through: int, on_released: Callable[[], None] | None = None) -> None:
        """Add a partition's next range. If it has events, `on_released` is called once all are released."""
        queue = self._queues[rows.partition]
        if rows.count:
            queue.ranges.append(_Range(rows, queue.through, on_released))
            queue.count += rows.count
        queue.through = through

    def waiting(self, partition: int) -> int:
        """Return how many events of a partition wait for the watermark."""
        return self._queues[partition].count

    def release(self, watermark: int) -> int:
        """Put the events up to `watermark` (in reverse: down to it) in order, and return how many are undelivered.

        `pop` returns none of them before the next `allow`.
        """
        events = list(self._iterator)
        for queue in self._queues.values():
            if queue.count:
                self._release_from(queue, watermark, events)
        events.sort(key=timestamp_of, reverse=self._reverse)
        self._released, self._iterator, self._undelivered = events, iter(events), None
        self.allow(0)
        return len(events)

    def _release_from(self, queue: _Queue, watermark: int, released: list[Event]) -> None:
        while queue.ranges:
            first = queue.ranges[0]
            events = first.events = first.events or list(first.rows.events())
            if self._reverse:
                count = bisect_right(events, -watermark, key=lambda event: -event.timestamp)
            else:
                count = bisect_right(events, watermark, key=timestamp_of)
            released += events[:count]
            queue.count -= count
            if count < len(events):
                first.after = events[count].position - 1
                del events[:count]
                return
            queue.ranges.popleft()
            if first.on_released is not None:
                first.on_released()

    def allow(self, count: int) -> None:
        """Let `pop` return the next `count` of the released events, and no more."""
        self._allowed = self._delivered + count
        self._output = islice(self._iterator, count)

    @property
    def _delivered(self) -> int:
        return len(self._released) - length_hint(self._iterator)

    @property
    def available(self) -> int:
        """How many events `pop` can return."""
        return self._allowed - self._delivered

    def peek(self) -> Event | None:
        """Return the next released event without delivering it, whether or not it is allowed."""
        return self._released[self._delivered] if length_hint(self._iterator) else None

    def pop(self) -> Event | None:
        """Deliver the next event, or return None if none is allowed."""
        return next(self._output, None)

    def rest(self) -> Iterator[Event]:
        """Yield the events that `pop` would return."""
        while self.available:  # another caller may have released more while this generator was suspended
            yield from self._output

    @property
    def positions(self) -> dict[int, int]:
        """The position up to which each partition was delivered."""
        undelivered = self._undelivered_positions()
        positions = {}
        for partition, queue in self._queues.items():
            if own := undelivered.get(partition):
                positions[partition] = own[-1] - 1
            else:
                positions[partition] = queue.ranges[0].after if queue.ranges else queue.through
        return positions

    def _undelivered_positions(self) -> dict[int, list[int]]:
        # Computed lazily, because most events are followed by another before anybody asks.
        delivered = self._delivered
        if self._undelivered is None:
            self._undelivered = {}
            for event in reversed(self._released[delivered:]):
                self._undelivered.setdefault(event.partition, []).append(event.position)
        else:
            for event in self._released[self._counted : delivered]:
                self._undelivered[event.partition].pop()
        self._counted = delivered
        return self._undelivered
