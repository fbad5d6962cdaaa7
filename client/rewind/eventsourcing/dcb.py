"""Rewind as the store of a `DCBApplication` of `eventsourcing`: set `PERSISTENCE_MODULE=rewind.eventsourcing.dcb`.

An application with dynamic consistency boundaries (DCB) is an ordered context with one stream, `dcb`. The library's
tags, queries, conditions and positions are Rewind's. Tombstones and erased events are skipped, so they leave gaps.

A failed condition raises `IntegrityError`, and exceeding a limit raises `DataError`. Take a read's `head` only after
you have iterated over all its events.
"""

from collections.abc import Sequence
from typing import Self

from eventsourcing.dcb.api import (
    DCBAppendCondition,
    DCBEvent,
    DCBQuery,
    DCBReadResponse,
    DCBRecorder,
    DCBSequencedEvent,
    DCBSubscription,
)
from eventsourcing.dcb.persistence import DCBInfrastructureFactory

from rewind.blocking.readers import ContextReader
from rewind.events import Event, NewEvent
from rewind.eventsourcing import factory  # The library looks for exactly one factory class among this module's names.
from rewind.eventsourcing.datastore import RewindDatastore
from rewind.eventsourcing.recorders import RewindRecorder, RewindTrackingRecorder
from rewind.eventsourcing.versions import has_content
from rewind.queries import Condition, Match
from rewind.tokens import parse_token

STREAM = "dcb"


class RewindDCBRecorder(RewindRecorder, DCBRecorder):
    """Records tagged events, and reads them by query."""

    def read(
        self, query: DCBQuery | None = None, *, after: int | None = None, limit: int | None = None
    ) -> DCBReadResponse:
        """Return an iterator over at most `limit` matching events beyond position `after`."""
        return _ReadResponse(self.datastore, query, after, limit)

    def append(self, events: Sequence[DCBEvent], condition: DCBAppendCondition | None = None) -> int:
        """Record events atomically and return the last one's position, or raise `IntegrityError`."""
        with self.datastore as store:
            new_events = [NewEvent(event.type, event.data, tags=event.tags) for event in events]
            own = None if condition is None else Condition(_matches(condition.fail_if_events_match), condition.after)
            return store.append(STREAM, new_events, condition=own).position

    def subscribe(self, query: DCBQuery | None = None, *, after: int | None = None) -> DCBSubscription[Self]:
        """Return an iterator over the matching events beyond `after`: past ones, then each as it is recorded."""
        return _Subscription(self, query, after)


class RewindDCBFactory(factory.RewindFactory, DCBInfrastructureFactory[RewindTrackingRecorder]):
    """The factory of a `DCBApplication`'s recorder, and of its views. It has the settings of `RewindFactory`."""

    def dcb_recorder(self) -> DCBRecorder:
        """Return the recorder of an application."""
        return self._make(RewindDCBRecorder)


class _ReadResponse(DCBReadResponse):
    """The events of a read, fetched as they are consumed. After an error, the next call continues."""

    def __init__(
        self, datastore: RewindDatastore, query: DCBQuery | None, after: int | None, limit: int | None
    ) -> None:
        self._datastore = datastore
        self._query = query
        self._left = limit
        self._last_position: int | None = None
        self._has_skipped = False
        self._reader = self._read(after)

    def _read(self, after: int | str | None) -> ContextReader:
        with self._datastore as store:
            return store.read_all(after=after, limit=self._left, query=_matches(self._query))

    @property
    def head(self) -> int | None:
        """The position for a condition's `after`. It never passes a matching event that was not yet consumed."""
        if self._left is not None:
            return self._last_position
        return max(parse_token("checkpoint", self._reader.checkpoint)[1].values()) or None

    def __next__(self) -> DCBSequencedEvent:
        with self._datastore:
            while (event := next(self._reader, None)) is None or not has_content(event):
                if event is not None:
                    self._has_skipped = True
                elif self._has_skipped and self._left:  # The library takes a short result for the end of the log.
                    self._reader, self._has_skipped = self._read(self._reader.checkpoint), False
                else:
                    raise StopIteration
        self._last_position = event.position
        if self._left is not None:
            self._left -= 1
        return _sequenced(event)


class _Subscription[R: RewindDCBRecorder](DCBSubscription[R]):
    """A subscription that the leader serves. It survives node failures."""

    def __init__(self, recorder: R, query: DCBQuery | None, after: int | None) -> None:
        super().__init__(recorder, query, after)
        with recorder.datastore as store:
            self._events = store.subscribe(after=after or 0, query=_matches(query), from_leaders=True)
        self._with_content = filter(has_content, self._events)

    def stop(self) -> None:
        """End the iteration, from any thread."""
        super().stop()
        self._events.close()

    def __next__(self) -> DCBSequencedEvent:
        with self._recorder.datastore:
            return _sequenced(next(self._with_content))


def _matches(query: DCBQuery | None) -> list[Match]:
    """Return the library's query as Rewind's. One without items selects all events."""
    return [Match(types=item.types, tags=item.tags) for item in query.items] if query and query.items else [Match()]


def _sequenced(event: Event) -> DCBSequencedEvent:
    return DCBSequencedEvent(DCBEvent(event.type, event.data, list(event.tags)), event.position)
