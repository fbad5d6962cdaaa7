"""Event filters for reads by position: by event type, by tags, and by stream name prefix.

A *run* is a record batch: consecutive appends of one session, stored as columns. A *part* of it is the events of one
append to one stream. A *row* (`EventRow`) is a run, or some of its events, as a reader receives it.

An event's *number* is its index among the run's events, from 0. Its *offset* is its distance from the run's position.
The two differ only in a `SparseRun`.

A run that matches entirely is sent as it is stored. From other runs the matching events are cut out of the columns.
`data` is never parsed, and a run without matches is not unpacked beyond its types.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from itertools import chain, repeat
from typing import Any, NamedTuple

from rewind_cluster.columns import Events, pack_events, size_of, unpack_events, unpack_types
from rewind_cluster.errors import DamagedError, TooLargeError
from rewind_cluster.names import TYPES_MAX, check_stream_name, check_type_name
from rewind_cluster.protocol.ranges import EventRow, pack_row
from rewind_cluster.queries import MatchRow, Query, QueryRows, check_query
from rewind_cluster.records import RecordBatch
from rewind_cluster.tags import tags_in

# Matching tags has these costs, in the bytes of `Range.cost`: for each event, and for each decoded list and tag.
EVENT_COST, TAG_LIST_COST, TAG_COST = 128, 512, 128
SEARCHED_TAGS_MAX = 4  # For up to so many tags, a search in the packed metadata is faster than decoding it.


@dataclass(slots=True)
class LoggedRun:
    """A run as stored in the log: its first event's position and timestamp, and its packed events."""

    position: int
    timestamp: int
    run: RecordBatch
    events: bytes
    _whole: bytes | None = None

    @property
    def last_position(self) -> int:
        """The position of its last event."""
        return self.position + self.run.event_count - 1

    # Short form: `RangeBuilder.copy_row` in `fast/ranges.pxi`.
    @property
    def whole(self) -> bytes:
        """The packed row of all its events, built once for all readers."""
        if self._whole is None:
            run = self.run
            self._whole = pack_row(
                EventRow(self.position, self.timestamp, None, run.streams, run.first_versions, run.counts, self.events)
            )
        return self._whole

    def events_within(self, first: int, last: int) -> range:
        """Return the numbers of the run's events at the positions `first` to `last`."""
        count = size_of(self.run.counts, len(self.run.streams))
        return range(max(0, first - self.position), min(count, last - self.position + 1))

    def offsets_of(self, numbers: Sequence[int]) -> list[int]:
        """Return the offsets of the events with these numbers."""
        return list(numbers)


@dataclass(slots=True, kw_only=True)
class SparseRun(LoggedRun):
    """A run that spans `length` positions, but has events only at the `offsets` among them.

    It comes from a partition that a restore has split. The events at the other positions went to other partitions.
    """

    offsets: Sequence[int]
    length: int

    @property
    def last_position(self) -> int:
        """The last position that it spans."""
        return self.position + self.length - 1

    # Short form: `RangeBuilder.build_row` in `fast/ranges.pxi`.
    @property
    def whole(self) -> bytes:
        """The packed row of all its events, built once for all readers."""
        if self._whole is None:
            streams, versions = streams_and_versions(self.run)
            row = EventRow(self.position, self.timestamp, self.offsets, streams, versions, None, self.events)
            self._whole = pack_row(row)
        return self._whole

    def events_within(self, first: int, last: int) -> range:
        """Return the numbers of the run's events at the positions `first` to `last`."""
        return range(bisect_left(self.offsets, first - self.position), bisect_right(self.offsets, last - self.position))

    def offsets_of(self, numbers: Sequence[int]) -> list[int]:
        """Return the offsets of the events with these numbers."""
        return [self.offsets[number] for number in numbers]

    def count_holes(self, first: int, last: int) -> int:
        """Return how many of the positions `first` to `last` it spans without having an event there."""
        spanned = min(last, self.last_position) - max(first, self.position) + 1
        return spanned - len(self.events_within(first, last))


class RemovedRun(NamedTuple):
    """Consecutive positions whose events are deleted.

    `timestamp` stands for all of theirs: it lies between those of the remaining events before and after them.
    """

    position: int
    last_position: int
    timestamp: int


@dataclass(frozen=True, slots=True)
class Selection:
    """An event filter by `query` and by the `prefix` of the stream's name. None and "" match every event.

    A query without tags is tested by its `types` alone, and any other as `tag_query`.
    """

    types: frozenset[str] | None = None
    prefix: str = ""
    tag_query: Query | None = None
    query: Query | None = field(default=None, compare=False)

    @classmethod
    def of(cls, query: Query, prefix: str) -> Selection:
        """Return the filter of a query."""
        if query.matches_all:
            return cls(None, prefix)
        return cls(None, prefix, query, query) if query.tagged else cls(frozenset(query.types), prefix, None, query)

    @classmethod
    def check(cls, types: list[str] | None, prefix: str, query: QueryRows | None = None) -> Selection:
        """Return a client's filter, validated, or raise `InvalidArgumentError` or `TooLargeError`."""
        if prefix:
            check_stream_name(prefix)
        if query is not None:
            return cls.of(Query(check_query(query)), prefix)
        if not types:
            return cls(None if types is None else frozenset(), prefix)
        if len(types) > TYPES_MAX:
            raise TooLargeError(f"a filter of {len(types)} types is over the limit of {TYPES_MAX}")
        return cls.of(Query([MatchRow(tuple(map(check_type_name, types)), ())]), prefix)

    # Short forms: `RangeBuilder.add_run` and `RangeBuilder.is_match` in `fast/ranges.pxi`.
    def pick(self, logged: LoggedRun, first: int, last: int, charge: Callable[[int], None]) -> tuple[int, bytes] | None:
        """Return the count and packed row of a run's matching events within positions `first` to `last`, or None.

        `charge` is called with the cost of matching tags.
        """
        count = size_of(logged.run.counts, len(logged.run.streams))
        numbers = self._matching_numbers(logged, count, logged.events_within(first, last))
        if self.tag_query is not None and numbers:
            numbers = _match_tags(self.tag_query, _events_of(logged, count), numbers, charge)
        if not numbers:
            return None
        if len(numbers) == count:
            return count, logged.whole
        return len(numbers), pack_row(_partial_row(logged, count, numbers))

    def _matching_numbers(self, logged: LoggedRun, count: int, within: range) -> list[int] | range:
        numbers: list[int] | range = within
        if self.prefix:
            prefix = self.prefix
            matches = [stream.startswith(prefix) for stream in logged.run.streams]
            if not any(matches):
                return []
            if not all(matches):
                by_event = _per_event(matches, logged.run)
                numbers = [number for number in within if by_event[number]]
        if self.types is not None and numbers:
            types, wanted_types = unpack_types(logged.events, count), self.types
            numbers = [number for number in numbers if types[number] in wanted_types]
        return numbers


def _match_tags(query: Query, events: Events, numbers: Sequence[int], charge: Callable[[int], None]) -> list[int]:
    """Return the numbers of the events that match a query with tags."""
    types, metadatas = events.types, events.metadatas or [None] * events.event_count
    found = {number for number in numbers if types[number] in query.types} if query.types else set()
    cost = EVENT_COST * len(numbers)
    for number in _candidates(query, metadatas, numbers) - found:
        tags = tags_in(metadatas[number])
        cost += TAG_LIST_COST + TAG_COST * len(tags)
        if query.matches(types[number], tags):
            found.add(number)
    charge(cost)
    return sorted(found)


def _candidates(query: Query, metadatas: Sequence[bytes | None], numbers: Sequence[int]) -> set[int]:
    """Return the numbers of the events whose tags are worth decoding."""
    if sum([len(match.tags) for match in query.tagged]) > SEARCHED_TAGS_MAX:
        return {number for number in numbers if metadatas[number]}
    candidates: set[int] = set()
    for match in query.tagged:
        left = numbers
        for text in map(str.encode, match.tags):
            left = [number for number in left if (packed := metadatas[number]) and packed.find(text) >= 0]
        candidates.update(left)
    return candidates


def _events_of(logged: LoggedRun, count: int) -> Events:
    events = unpack_events(logged.events)
    if events.event_count != count:
        raise DamagedError(f"a run of {count} events holds {events.event_count}")
    return events


def _per_event(values: list[Any], run: RecordBatch) -> list[Any]:
    """Expand one value per part into one value per event."""
    if run.counts is None:
        return values
    return list(chain.from_iterable(map(repeat, values, run.counts)))


def streams_and_versions(run: RecordBatch) -> tuple[list[str], list[int]]:
    """Return the stream and the version of each event of a run."""
    if run.counts is None:
        return list(run.streams), list(run.first_versions)
    pairs = zip(run.first_versions, run.counts, strict=True)
    return _per_event(list(run.streams), run), [first + step for first, length in pairs for step in range(length)]


# Short form: `RangeBuilder.build_row` in `fast/ranges.pxi`.
def _partial_row(logged: LoggedRun, count: int, numbers: list[int] | range) -> EventRow:
    """Return the row of some of a run's events."""
    events = _events_of(logged, count)
    streams, versions = streams_and_versions(logged.run)
    return EventRow(
        logged.position,
        logged.timestamp,
        logged.offsets_of(numbers),
        [streams[number] for number in numbers],
        [versions[number] for number in numbers],
        None,
        pack_events(events.select(numbers)),
    )
