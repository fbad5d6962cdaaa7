"""Reads of a stream, of a whole context, and of streams' names: what to ask for next, and what of it was wanted.

A stream's chunks hold whole appends, so their ends may reach beyond what is wanted; events are cut to `after`, `limit`
and `reverse` here, and checked to follow one another without a hole. Where any replica may answer, the first says how
far the others must have got to go on: so a read has all that was there when it began.

A context's partitions are read in turn, a chunk at a time, with a few chunks on their way while one is consumed: so the
memory of a reader depends neither on how much there is nor on how many partitions hold it. The first chunk of a
partition tells its newest position, and there the read ends, though appends go on. In reverse, which takes a context of
one partition, the checkpoint says what was the newest event when the read began: so whoever reads the last few events
may subscribe from there on.

Names of all partitions are merged into one bytewise order. Code points order text as their UTF-8 bytes do, so Python's
own comparison is the right one.
"""

import heapq
from collections import deque
from collections.abc import Iterator

from rewind.core.request_types import (
    ContextRange,
    Names,
    ReadConsistency,
    StreamChunk,
    list_streams,
    read_chunk,
    read_range,
)
from rewind.core.requests import Request
from rewind.core.rows import Cursor, Filter
from rewind.core.seek import Seek, SeekResult
from rewind.errors import InvalidArgument, ProtocolError
from rewind.events import Event
from rewind.tokens import Origin, make_token
from rewind_cluster.wire import UINT_MAX

CHUNK_EVENTS_MAX = 1000  # one is being consumed and one is on its way: a reader holds two thousand events at most
CHUNK_BYTES_TARGET = 1024 * 1024


class StreamRead:
    """One read of a stream. `next_request` and `accept` alternate until `next_request` returns None."""

    def __init__(
        self,
        origin: Origin,
        partition: int,
        stream: str,
        view: ReadConsistency,
        timeout_us: int,
        *,
        after: int,
        limit: int | None,
        reverse: bool,
    ) -> None:
        self._origin = origin
        self._partition = partition
        self._stream = stream
        self._view = view
        self._timeout_us = timeout_us
        self._after = after
        self._left = limit
        self._reverse = reverse
        self._last: int | None = None  # version of the event that was taken last
        self._ended = limit == 0
        self._seen = view.at_least

    @property
    def token(self) -> str:
        """A token of what this read has seen so far."""
        return make_token(self._origin, {self._partition: self._seen})

    def next_request(self) -> Request | None:
        """Return the request for the next chunk, or None at the end."""
        if self._ended:
            return None
        start: int | None
        if self._reverse:
            start = None if self._last is None else self._last - 1
        else:
            start = self._after if self._last is None else self._last
        return read_chunk(
            self._origin,
            self._partition,
            self._stream,
            self._view,
            self._timeout_us,
            after=start,
            count_max=CHUNK_EVENTS_MAX if self._left is None else min(self._left, CHUNK_EVENTS_MAX),
            bytes_max=CHUNK_BYTES_TARGET,
            reverse=self._reverse,
        )

    def accept(self, chunk: StreamChunk) -> list[Event]:
        """Return the events of a chunk that were asked for, in order. After a `ProtocolError` it is as if none came."""
        low, high = self._after, UINT_MAX  # versions beyond the one and up to the other are wanted
        if self._last is not None:
            low, high = (low, self._last - 1) if self._reverse else (self._last, high)
        events = [event for event in chunk.events if low < event.version <= high][: self._left]
        if events:
            self._check_order(events)
        elif chunk.more and (self._last is not None or not self._reverse):
            raise ProtocolError(f"reading stream {self._stream!r}: a node said there is more and sent none; try again")
        if self._last is None:
            self._begin(chunk)
        if events:
            self._last = events[-1].version
        if self._left is not None:
            self._left -= len(events)
        self._seen = max(self._seen, chunk.position)
        first = self._after + 1 if self._reverse else None
        self._ended = not chunk.more or not events or self._left == 0 or self._last == first
        return events

    def _begin(self, chunk: StreamChunk) -> None:
        """Note that whoever answers from now on must have got as far: one that lags would say there is no more."""
        self._view = self._view.from_here(chunk.position)

    def _check_order(self, events: list[Event]) -> None:
        step = -1 if self._reverse else 1
        if self._last is not None:
            expected = self._last + step
        else:
            expected = events[0].version if self._reverse else self._after + 1
        for event in events:
            if event.version != expected:
                raise ProtocolError(
                    f"reading stream {self._stream!r}: version {event.version} came where {expected} belongs; try again"
                )
            expected += step


RANGE_EVENTS_MAX = 4096  # as many as nodes send; events of a common size then come by the MiB
RANGE_BYTES_TARGET = 1024 * 1024
CHUNKS_AHEAD = 4  # on their way at a time: as many nodes as a cluster commonly has are kept busy, with 4 MiB


class ContextRead:
    """One read of a context. Take what is asked for in the order it was asked for, and pop until None in between.

    With `seek`, all partitions are asked where to start before any is read: a checkpoint has to name them all.
    """

    def __init__(
        self,
        origin: Origin,
        positions: dict[int, int],
        views: dict[int, ReadConsistency],
        timeout_us: int,
        *,
        wanted: Filter,
        limit: int | None,
        reverse: bool,
        seek: Seek | None = None,
    ) -> None:
        self._origin = origin
        self._seek = seek
        self._starts: dict[int, SeekResult] = {}
        self._cursor = Cursor(origin, positions)
        self._lowest = dict(positions)  # what is wanted lies beyond
        self._through: dict[int, int | None] = dict.fromkeys(positions) if reverse else dict(positions)
        self._newest: dict[int, int] = {}  # the partitions' positions when they were first asked
        self._views = views
        self._timeout_us = timeout_us
        self._wanted = wanted
        self._left = limit  # wanted, and not come yet
        self._reverse = reverse
        self._turns = deque(sorted(positions))  # partitions to be asked
        self._under_way = 0

    @property
    def checkpoint(self) -> str:
        """What was read so far, the event that was popped last included."""
        if self._seek is not None:
            raise InvalidArgument("the read does not know yet where it starts: ask it for an event first")
        return self._cursor.checkpoint

    @property
    def full(self) -> bool:
        """Whether as many events were popped as were wanted; what is still on its way is not."""
        return self._left == 0 and self._cursor.at_end and self._seek is None

    def next_request(self) -> tuple[int, Request] | None:
        """Return a partition and the request for its next chunk, or None while enough is under way, or at the end."""
        if not self._turns or (self._left == 0 and self._seek is None) or self._under_way == CHUNKS_AHEAD:
            return None
        self._under_way += 1
        partition = self._turns.popleft()
        if self._seek is not None:
            return partition, self._seek(self._origin, partition, self._views[partition], self._timeout_us)
        return partition, read_range(
            self._origin,
            partition,
            self._views[partition],
            self._timeout_us,
            self._wanted,
            after=self._through[partition],
            count_max=RANGE_EVENTS_MAX if self._left is None else min(self._left, RANGE_EVENTS_MAX),
            bytes_max=RANGE_BYTES_TARGET,
            reverse=self._reverse,
        )

    def accept(self, partition: int, chunk: ContextRange | SeekResult) -> None:
        """Take in a chunk. After a `ProtocolError` it is as if none came: put it back, or take another."""
        if isinstance(chunk, SeekResult):
            self._start(partition, chunk)
            return
        asked = self._through[partition]
        if asked is not None and chunk.after != asked:
            raise ProtocolError(
                f"{self._what(partition)}: a node answered from position {chunk.after} on, not {asked}; try again"
            )
        ended = self._has_ended(partition, chunk)
        if not ended and chunk.through == chunk.after:
            raise ProtocolError(f"{self._what(partition)}: a node sent nothing where there is more; try again")
        self._under_way -= 1
        if partition not in self._newest:
            self._begin(partition, chunk)
        self._through[partition] = chunk.through
        if not ended:
            self._turns.append(partition)
        self._cursor.enter(chunk.rows, None if self._reverse else chunk.through, self._left)
        if self._left is not None:
            self._left -= min(self._left, chunk.rows.count)

    def put_back(self, partition: int) -> None:
        """Take in that a chunk will not come: it is to be asked for again, before others."""
        self._under_way -= 1
        self._turns.appendleft(partition)

    def _start(self, partition: int, start: SeekResult) -> None:
        """Note where a partition is read from; once that is known of all, let those be read that have something."""
        self._under_way -= 1
        self._starts[partition] = start
        self._lowest[partition] = self._cursor.positions[partition] = start.after
        self._through[partition] = None if self._reverse else start.after
        self._views[partition] = self._views[partition].from_here(start.newest)
        if len(self._starts) == len(self._lowest):
            self._seek = None
            self._turns.extend(number for number, each in self._starts.items() if each.after < each.newest)

    def _begin(self, partition: int, chunk: ContextRange) -> None:
        """Note where the read ends, and that whoever answers from now on must have got there."""
        self._newest[partition] = chunk.position
        self._views[partition] = self._views[partition].from_here(chunk.position)
        if self._reverse:
            self._cursor.positions[partition] = max(chunk.after, self._lowest[partition])

    def _has_ended(self, partition: int, chunk: ContextRange) -> bool:
        if self._reverse:
            return chunk.through <= self._lowest[partition]
        return chunk.through >= self._newest.get(partition, chunk.position)

    def _what(self, partition: int) -> str:
        return f"reading partition {partition}"

    def rest(self) -> Iterator[Event]:
        """Yield the events that `pop` would return until the next chunk is needed."""
        return iter(self.pop, None) if self._reverse else self._cursor.rest()

    def pop(self) -> Event | None:
        """Return the next event, or None where the next chunk is needed, if any was asked for."""
        while not self._cursor.at_end:
            event = self._cursor.pop()
            if not self._reverse or event.position > self._lowest[event.partition]:
                return event  # else the chunk, which ends where an append does, has more than was asked for
        return None


CHUNK_NAMES_MAX = 1000  # of each partition


class StreamList:
    """One listing. Answer what `wanted` returns through `accept`, then `pop` names, until neither gives anything."""

    def __init__(
        self,
        origin: Origin,
        partitions: tuple[int, ...],
        prefix: str,
        views: dict[int, ReadConsistency],
        timeout_us: int,
    ) -> None:
        self._origin = origin
        self._prefix = prefix
        self._views = views
        self._timeout_us = timeout_us
        self._names: dict[int, deque[str]] = {partition: deque() for partition in partitions}
        self._after: dict[int, str | None] = dict.fromkeys(partitions)
        self._unfinished = set(partitions)
        self._heads: list[tuple[str, int]] = []  # the next name of each partition that has one

    def wanted(self) -> list[tuple[int, Request]]:
        """Return the requests that must be answered before the next name is known, by partition."""
        return [
            (
                partition,
                list_streams(
                    self._origin,
                    partition,
                    self._prefix,
                    self._views[partition],
                    self._timeout_us,
                    after=self._after[partition],
                    count_max=CHUNK_NAMES_MAX,
                ),
            )
            for partition in sorted(self._unfinished)
            if not self._names[partition]
        ]

    def accept(self, partition: int, chunk: Names) -> None:
        """Take in the names that a partition answered with."""
        if chunk.names:
            self._after[partition] = chunk.names[-1]
            self._names[partition].extend(chunk.names)
            heapq.heappush(self._heads, (chunk.names[0], partition))
        if not chunk.more or not chunk.names:
            self._unfinished.discard(partition)

    def pop(self) -> list[str]:
        """Return the names that are next for certain: until a partition runs out that may have more."""
        popped: list[str] = []
        while self._heads:
            name, partition = heapq.heappop(self._heads)
            popped.append(name)
            names = self._names[partition]
            names.popleft()
            if names:
                heapq.heappush(self._heads, (names[0], partition))
            elif partition in self._unfinished:
                break
        return popped
