"""The search for the timers that a truncation would cancel. A stream's last `$timers` event lists its pending timers.

Nodes have no index of a stream's types. They can filter a range of the partition, which suits a stream that fills much
of that range. Any other stream is read. The events that the truncation keeps are searched only after a timer was found.
"""

from collections.abc import Iterable

from rewind.calls.steps import Steps
from rewind.core.base.request_types import FRESH, ContextRange, StreamChunk, read_chunk, read_range
from rewind.core.base.rows import Filter
from rewind.core.reading.reads import CHUNK_BYTES_TARGET, CHUNK_EVENTS_MAX
from rewind.events import TIMERS_TYPE, Event
from rewind.tokens import Origin

FILTERED_POSITIONS_MAX = 16  # A node filters about so many events in the time in which a client receives one.


def find_cancelled_timers(origin: Origin, chunk: StreamChunk, last: Event, timeout_us: int) -> Steps[Event | None]:
    """Return the stream's last `$timers` event if it lists a timer and is not after `last`, which is from `chunk`.

    Each request gets `timeout_us`.
    """
    search = _Search(origin, last, timeout_us)
    if any(event.version == chunk.first_version for event in chunk.events):  # It has all events to be deleted.
        listing = _last_listing(event for event in chunk.events if chunk.first_version <= event.version <= last.version)
    else:
        first = yield from search.event_at(chunk.first_version)
        listing = yield from search.last_listing(first or last, last)
    if listing is None or listing.data in (b"", b"{}"):
        return None
    newest = yield from search.event_at(None)
    later = yield from search.last_listing(last, newest or last)
    return None if later and later.version > last.version else listing


def _last_listing(events: Iterable[Event]) -> Event | None:
    return max((event for event in events if event.type == TIMERS_TYPE), key=lambda event: event.version, default=None)


class _Search:
    def __init__(self, origin: Origin, event: Event, timeout_us: int) -> None:
        self._origin = origin
        self._partition = event.partition
        self._stream = event.stream
        self._timeout_us = timeout_us

    def event_at(self, version: int | None) -> Steps[Event | None]:
        """Return the event with a version, or with None the newest, unless it is gone."""
        events = yield from self._read_back(version, 1)
        return max(events, key=lambda event: event.version, default=None)

    def last_listing(self, first: Event, last: Event) -> Steps[Event | None]:
        """Return the last `$timers` event from `first` to `last`."""
        if last.position - first.position > FILTERED_POSITIONS_MAX * (last.version - first.version):
            return (yield from self._in_stream(first.version, last.version))
        return (yield from self._in_partition(first.position, last.position))

    def _in_stream(self, lowest: int, version: int) -> Steps[Event | None]:
        while version >= lowest:
            if not (events := (yield from self._read_back(version, min(CHUNK_EVENTS_MAX, version - lowest + 1)))):
                break
            if listing := _last_listing(event for event in events if event.version >= lowest):
                return listing
            version = min(event.version for event in events) - 1
        return None

    def _in_partition(self, lowest: int, highest: int) -> Steps[Event | None]:
        position, wanted = highest, Filter((TIMERS_TYPE,), self._stream)
        while position >= lowest:
            found: ContextRange = yield read_range(
                self._origin, self._partition, FRESH, self._timeout_us, wanted,
                after=position, count_max=position - lowest + 1, bytes_max=CHUNK_BYTES_TARGET, reverse=True,
            )  # fmt: skip
            own = [each for each in found.rows.events() if each.stream == self._stream]
            if listing := _last_listing(each for each in own if lowest <= each.position <= highest):
                return listing
            if found.through >= position:  # The rest has expired meanwhile.
                break
            position = found.through
        return None

    def _read_back(self, version: int | None, count_max: int) -> Steps[list[Event]]:
        """Return events up to a version. Nodes send whole appends, which may go on beyond it."""
        chunk: StreamChunk = yield read_chunk(
            self._origin, self._partition, self._stream, FRESH, self._timeout_us,
            after=version, count_max=count_max, bytes_max=CHUNK_BYTES_TARGET, reverse=True,
        )  # fmt: skip
        return [event for event in chunk.events if version is None or event.version <= version]
