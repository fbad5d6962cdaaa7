"""`read_all` in total order: a cut fixes where each partition ends, and the partitions are merged up to there.

A *cut* is a timestamp at or below which no partition stamps further events; see `rewind.core.order.cuts`. The merge
delivers events up to its *watermark*, the timestamp up to which those of all partitions have arrived.

Chunks are fetched in rounds. A round asks every partition whose buffer runs low, which always includes the one that the
merge waits for. When it is complete, the watermark rises to the lowest partition's progress, and the next round
begins while the events below it are consumed. So the read holds the chunks of one round, and those in flight.

A *row*, the events that were stored together, can have 8 MiB. Nodes withhold one that exceeds its partition's share of
the buffer, and report where it begins. It is fetched only when the merge has reached it.
"""

from collections import deque
from collections.abc import Collection, Iterator
from dataclasses import dataclass
from math import ceil, sqrt

from rewind.core.base.expiry import check_overtaken
from rewind.core.base.request_types import FRESH, ContextRange, ReadConsistency, read_range
from rewind.core.base.requests import Request
from rewind.core.base.rows import EventList, Filter
from rewind.core.order.cuts import CutRequest, CutResult
from rewind.core.order.merge import Merge
from rewind.core.reading.reads import PREFETCHED_ROW_BYTES_MAX, RANGE_BYTES_TARGET, RANGE_EVENTS_MAX, REQUESTS_MAX
from rewind.core.reading.rereader import Rereader
from rewind.core.reading.seek import Seek, SeekResult, positions_and_low_watermarks
from rewind.errors import InvalidArgument, ProtocolError
from rewind.events import Event
from rewind.tokens import Origin, make_token
from rewind_cluster.clock import TIMESTAMP_MAX
from rewind_cluster.names import CONTROL

# A round reads this much of each partition, because smaller chunks make a read noticeably slower.
PARTITION_BYTES = 256 * 1024
BUFFER_BYTES_MIN = 4 * 1024 * 1024  # A round reads at least as much as an unordered read has in flight.
BUFFER_BYTES_MAX = 12 * 1024 * 1024  # Up to 48 partitions get their full share of a round.
# Even with very many partitions chunks are this large, because a smaller one costs more than its events.
CHUNK_BYTES_MIN = 48 * 1024
ROW_BYTES_MIN = 128 * 1024  # Only a large append makes a larger row, because writers end a run at 64 KiB.


@dataclass(slots=True)
class _Partition:
    """The progress of one partition. The read wants the positions above `start`, up to `end`."""

    start: int
    end: int
    through: int  # The next chunk begins here.
    bound: int  # All events up to this timestamp have arrived; in reverse, down to it.
    count_max: int  # Its next request asks for at most this many events.
    mean_event_bytes: int = 0  # in its last chunk with events
    is_withheld: bool = False  # Its next row is large, and begins right beyond `bound`.


class OrderedRead:
    """One read of a context up to a cut. It is driven like a `ContextRead`.

    `positions`: after which to start, unless `after` gives a timestamp. `at_least`: positions that must exist.
    `until`: the cut's timestamp, by default now. `seek`: in a context with retention, it makes the requests that find
    each partition's start position before the cut is taken. `resolves_after`: see `CutRequest`.
    """

    def __init__(
        self,
        origin: Origin,
        positions: dict[int, int],
        at_least: dict[int, int],
        timeout_us: int,
        *,
        event_filter: Filter,
        limit: int | None,
        reverse: bool,
        after: int | None,
        until: int | None,
        seek: Seek | None = None,
        skip_expired: bool = False,
        resolves_after: bool = True,
    ) -> None:
        self._seek = seek
        self._sought: dict[int, SeekResult] = {}
        self._skip_expired = skip_expired
        self._origin = origin
        self._starts = positions
        self._at_least = at_least
        self._timeout_us = timeout_us
        self.filter = event_filter
        self._limit = limit
        self._received = 0  # So many events were added to the merge.
        self._missing = RANGE_EVENTS_MAX  # A request asks for at most this many events; `limit` lowers it.
        self._reverse = reverse
        self._after, self._resolves_after = after, resolves_after
        self._until = until
        self._merge = Merge(positions, reverse=reverse)
        self._partitions: dict[int, _Partition] = {}  # It is empty until the cut is known.
        # These partitions are still to be asked. `CONTROL` stands for the request for the cut, which follows any seeks.
        self._round = deque(positions if seek else [CONTROL])
        self._chunk_bytes = 0
        self._row_bytes_max = 0
        self._in_flight = 0

    @property
    def checkpoint(self) -> str:
        """The checkpoint, including the event that was popped last. In reverse it is the cut."""
        if not self._partitions and (self._after is not None or self._reverse or self._seek):
            raise InvalidArgument("the read does not know yet where it starts: ask it for an event first")
        if self._reverse:
            return make_token(self._origin, {number: each.end for number, each in self._partitions.items()})
        return make_token(self._origin, self._merge.positions)

    @property
    def full(self) -> bool:
        """Whether `limit` events were popped."""
        return self._merge.is_full

    def raise_limit(self, count: int) -> None:
        """Let a read that is `full` return `count` more events."""
        assert self._limit is not None
        self._limit += count
        self._merge.raise_limit(self._limit)
        if not self._round and not self._in_flight:
            self._finish_round()

    def next_request(self) -> tuple[int, Request] | None:
        """Return a partition and the request for its next chunk, or None if enough are in flight, or at the end."""
        if not self._round or self._in_flight == REQUESTS_MAX:
            return None
        self._in_flight += 1
        number = self._round.popleft()
        if self._partitions:
            return number, self._chunk_request(number)
        if self._seek is not None and number != CONTROL:
            return number, self._seek(self._origin, number, FRESH, self._timeout_us)
        return number, self._cut_request()

    def _cut_request(self) -> Request:
        return CutRequest(
            self._origin,
            tuple(self._starts),
            self._timeout_us,
            until=self._until,
            after=self._after,
            resolves_after=self._resolves_after,
            find_ends=True,
            at_least=self._at_least,
        )

    def _chunk_request(self, number: int) -> Request:
        partition = self._partitions[number]
        remaining = partition.through - partition.start if self._reverse else partition.end - partition.through
        return read_range(
            self._origin,
            number,
            ReadConsistency(fresh=True, at_least=partition.end, begun=True),
            self._timeout_us,
            self.filter,
            after=partition.through,
            count_max=min(remaining, self._missing, partition.count_max),
            bytes_max=self._chunk_bytes,
            reverse=self._reverse,
            row_bytes_max=0 if partition.is_withheld else self._row_bytes_max,
        )

    def accept(self, partition: int, chunk: ContextRange | CutResult | SeekResult) -> None:
        """Accept a chunk. An error leaves the read unchanged, so the caller must accept another or call `put_back`."""
        if isinstance(chunk, SeekResult):
            self._record_start(partition, chunk)
        elif isinstance(chunk, CutResult):
            self._start(chunk)
        else:
            self._add(partition, chunk)
        self._in_flight -= 1
        if not self._round and not self._in_flight:
            self._finish_round()

    def put_back(self, partition: int) -> None:
        """Record that a chunk will not arrive, so that it is requested again before others."""
        self._in_flight -= 1
        self._round.appendleft(partition)

    def _record_start(self, number: int, start: SeekResult) -> None:
        """Record a partition's start position. Once all are known, take the cut."""
        self._sought[number] = start
        if len(self._sought) == len(self._starts):
            self._starts, low_watermarks = positions_and_low_watermarks(self._sought)
            if not (self._skip_expired or self._reverse):
                check_overtaken(self._origin, self._starts, low_watermarks, skip_expired=False)
            self._round.append(CONTROL)

    def _start(self, cut: CutResult) -> None:
        starts = cut.starts or self._starts
        self._merge = Merge(starts, reverse=self._reverse, limit=self._limit)
        # With `limit`, a partition is first asked for its share and a margin for chance, and then for ever more.
        share = RANGE_EVENTS_MAX
        if self._limit is not None:
            sharing = sum(start < cut.ends[number] for number, start in starts.items()) or 1
            mean = self._limit / sharing
            share = min(share, ceil(mean * 5 / 4 + 3 * sqrt(mean)) or 1)
        for number, start in starts.items():
            end = max(start, cut.ends[number])
            through, bound = (end, TIMESTAMP_MAX) if self._reverse else (start, 0)
            self._partitions[number] = _Partition(start, end, through, bound, share)

    def _add(self, number: int, chunk: ContextRange) -> None:
        partition = self._partitions[number]
        if chunk.withheld and chunk.after == partition.through:
            partition.bound, partition.is_withheld = chunk.withheld + (1 if self._reverse else -1), True
            return
        if chunk.after != partition.through or chunk.through == chunk.after or not chunk.last_timestamp:
            raise ProtocolError(
                f"reading partition {number}: a node sent positions {chunk.after} to {chunk.through} with the last "
                f"timestamp {chunk.last_timestamp}, when asked for those after {partition.through}; try again"
            )
        # The low end of the wanted part of the chunk, in either direction. If events above it have expired, the
        # read has missed them.
        reached = max(min(chunk.after, chunk.through), partition.start)
        if reached < chunk.expired:
            positions = {**self._merge.positions, number: reached}
            check_overtaken(self._origin, positions, {number: chunk.expired}, skip_expired=self._skip_expired)
        rows = chunk.rows
        if rows.count:
            partition.mean_event_bytes = rows.size // rows.count
        partition.through = min(max(chunk.through, partition.start), partition.end)
        if partition.through != chunk.through:  # A chunk holds whole appends, so it can reach beyond the read's end.
            events = [event for event in rows.events() if partition.start < event.position <= partition.end]
            rows = EventList(number, events, len(events))
        partition.bound, partition.is_withheld = chunk.last_timestamp, False
        partition.count_max = min(2 * partition.count_max, RANGE_EVENTS_MAX)
        self._received += rows.count
        self._merge.add(rows, partition.through)

    def _finish_round(self) -> None:
        """Raise the watermark, and plan the next round."""
        unfinished = {
            number: each
            for number, each in self._partitions.items()
            if each.through != (each.start if self._reverse else each.end)
        }
        bounds = [each.bound for each in unfinished.values()]
        watermark = max(bounds, default=0) if self._reverse else min(bounds, default=TIMESTAMP_MAX)
        self._merge.set_watermark(watermark)
        # Events beyond the watermark stay buffered. They do not count towards `limit` yet, but use up the byte budget.
        waiting = {number: self._merge.beyond_watermark(number) for number in self._partitions}
        if self._limit is not None:
            self._missing = self._limit - (self._received - sum(waiting.values()))
        if unfinished and self._missing > 0:
            held = {number: count * self._partitions[number].mean_event_bytes for number, count in waiting.items()}
            budget = min(BUFFER_BYTES_MAX, max(BUFFER_BYTES_MIN, len(self._partitions) * PARTITION_BYTES))
            low_bytes = _chunk_bytes(budget, len(unfinished)) // 2
            due = (number for number, each in unfinished.items() if not each.is_withheld or each.bound == watermark)
            low = [number for number in due if held[number] <= low_bytes]
            if self._limit is not None:  # A partition needs no more while it has its share of the missing events.
                low = [number for number in low if waiting[number] <= self._missing // len(unfinished)]
            self._round.extend(low)
            self._chunk_bytes = _chunk_bytes(budget - sum(held.values()), len(self._round))
            share = min(PREFETCHED_ROW_BYTES_MAX, max(ROW_BYTES_MIN, BUFFER_BYTES_MAX // len(unfinished)))
            self._row_bytes_max = share if len(unfinished) > 1 else 0

    def at_hand(self) -> tuple[Iterator[Event], Collection[int]]:
        """Return an iterator over some of the events that `pop` would return next, and their partitions."""
        return self._merge.at_hand()

    def rereader(self) -> Rereader:
        """Return a reader for the events of this read that have been buffered for too long."""
        return Rereader(
            self._origin, self.filter, self._timeout_us, skip_expired=self._skip_expired, reverse=self._reverse
        )

    def pop(self) -> Event | None:
        """Return the next event, or None if another chunk is needed."""
        return self._merge.pop()


def _chunk_bytes(free_bytes: int, partitions: int) -> int:
    return min(RANGE_BYTES_TARGET, max(CHUNK_BYTES_MIN, free_bytes // partitions))
