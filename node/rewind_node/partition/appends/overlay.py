"""The overlay: a context's events that the leader has accepted and not yet applied, listed by tag and by type.

Append conditions search it after the applied events, so that they see the whole log, including this turn's drafts.

A context's first condition creates the overlay, and it is never rebuilt from the log.
"""

from collections import deque
from collections.abc import Iterator, Sequence
from itertools import chain, repeat
from typing import NamedTuple

from rewind_cluster.batches import AppendRun
from rewind_cluster.columns import ID_BYTES, unpack_events
from rewind_cluster.queries import Query
from rewind_cluster.tags import Tags, tags_in
from rewind_node.partition.indexes.tag_index import TAG, TYPE


class OverlayEvent(NamedTuple):
    """The fields of an event that a condition needs."""

    position: int
    stream: str
    id: bytes
    type: str
    tags: Tags

    @property
    def keys(self) -> set[str]:
        """The keys under which it is listed."""
        return {TYPE + self.type, *map(TAG.__add__, self.tags)}


def stream_of_each_event(run: AppendRun) -> Sequence[str]:
    """Return a run's streams, each repeated for all its events."""
    return run.streams if run.counts is None else [*chain.from_iterable(map(repeat, run.streams, run.counts))]


class Overlay:
    """The unapplied `events` after position `start`. `deletions` has the newest tombstone among them, by stream."""

    def __init__(self, start: int) -> None:
        self.start = start
        self.events: deque[OverlayEvent] = deque()
        self.deletions: dict[str, int] = {}
        self.unused_since: int | None = None  # the timestamp of the first entry applied after the last search
        self._by_key: dict[str, deque[OverlayEvent]] = {}

    def add(self, position: int, run: AppendRun) -> None:
        """Add the events of an accepted run, which begin at `position`."""
        ids, types, _, metadatas = unpack_events(run.events)
        for number, stream in enumerate(stream_of_each_event(run)):
            event_id = ids[number * ID_BYTES : (number + 1) * ID_BYTES]
            tags = tags_in(metadatas[number]) if metadatas else ()
            event = OverlayEvent(position + number, stream, event_id, types[number], tags)
            self.events.append(event)
            for key in event.keys:
                self._by_key.setdefault(key, deque()).append(event)
        if run.deletion is not None:
            self.deletions[run.streams[0]] = position

    def forget(self, applied: int) -> None:
        """Remove the events up to a position."""
        while self.events and self.events[0].position <= applied:
            event = self.events.popleft()
            if self.deletions.get(event.stream) == event.position:
                del self.deletions[event.stream]
            for key in event.keys:
                self._by_key[key].popleft()
                if not self._by_key[key]:
                    del self._by_key[key]

    def candidates(self, query: Query) -> Iterator[Sequence[OverlayEvent]]:
        """Yield lists of events, each in order. Every matching event is in at least one of them."""
        if query.matches_all:
            yield self.events
            return
        yield from self._lists(TYPE, sorted(query.types))
        for types, tags in query.tagged:
            by_tag, by_type = min(self._lists(TAG, sorted(tags)), key=len), self._lists(TYPE, sorted(types))
            yield from by_type if types and sum(map(len, by_type)) < len(by_tag) else [by_tag]

    def _lists(self, kind: str, names: list[str]) -> list[Sequence[OverlayEvent]]:
        return [self._by_key.get(kind + name, ()) for name in names]
