"""The library's recorders, on an ordered context. Each call records its data in one atomic append.

A recorder is the `eventsourcing` library's interface to a database. A *notification* is an event as part of the whole
application's log, and its ID is the event's position. A *topic* is an event's type. Tombstones and erased
events are no notifications, so a deletion leaves gaps among the IDs, as a rollback does in PostgreSQL.

Stream versions start at 1. If an aggregate's versions start at 0, its stream is *ahead*: its versions are one higher
than the aggregate's, see `rewind.eventsourcing.versions`.
"""

from collections.abc import Iterable, Iterator, Sequence
from functools import lru_cache
from itertools import islice, takewhile
from operator import attrgetter
from typing import Any
from uuid import UUID

from eventsourcing.persistence import (
    AggregateRecorder,
    ApplicationRecorder,
    DataError,
    Notification,
    ProcessRecorder,
    StoredEvent,
    Subscription,
    Tracking,
    TrackingRecorder,
)

from rewind.blocking.store import Store
from rewind.calls.calls import PartArgument
from rewind.errors import EventsDeleted, WrongExpectedVersion
from rewind.events import AppendResult, Event, marks_imported_gap, may_be_imported
from rewind.eventsourcing.cache_guard import CacheGuard
from rewind.eventsourcing.datastore import RewindDatastore
from rewind.eventsourcing.versions import Part, has_content, lost_events_error, originator_version, parts_of
from rewind_cluster.names import TYPES_MAX

AHEAD_MAX = 10_000  # this many cached stream names take a megabyte; a miss costs two extra round trips
UUIDS_MAX = 1024  # parsed UUIDs are cached, because an aggregate's events tend to be adjacent
SHORT_RANGE_MAX = 100  # fetching this many notifications costs less than asking where the context ends
FILTER_SPEEDUP = 2  # a node skips events at least this many times as fast as the client fetches and skips them


class RewindRecorder:
    """The base of all recorders. `text_ids`: whether aggregate IDs are strings, not UUIDs."""

    def __init__(self, datastore: RewindDatastore, *, text_ids: bool = False) -> None:
        self.datastore = datastore
        self.text_ids = text_ids


class RewindAggregateRecorder(RewindRecorder, AggregateRecorder):
    """Keeps each aggregate's events in a stream that is named by its ID."""

    cache_guard: CacheGuard | None = None  # The factory sets it if the application caches aggregates.

    def __init__(self, datastore: RewindDatastore, *, text_ids: bool = False) -> None:
        super().__init__(datastore, text_ids=text_ids)
        self._ahead: set[str] = set()  # the streams that are known to be ahead

    def insert_events(self, stored_events: Sequence[StoredEvent], **_: Any) -> Sequence[int] | None:
        """Record events, or raise `IntegrityError` if one does not follow the last of its aggregate."""
        self._insert(stored_events, None)
        return None

    def _insert(self, stored_events: Sequence[StoredEvent], tracking: Tracking | None) -> list[int]:
        """Append the events, together with the tracking position if there is one, and return their positions.

        A stream may be ahead without this recorder knowing it. The append then fails its version check, and is repeated
        with that stream treated as ahead.
        """
        ahead: set[str] = set()
        with self.datastore as store:
            if self.cache_guard:
                self.cache_guard.check(store)
            while True:
                parts = parts_of(stored_events, self._ahead, ahead)
                try:
                    results = _append(store, parts, tracking)
                    break
                except WrongExpectedVersion as error:
                    if error.stream in ahead or not _is_only_ahead(store, error):
                        raise
                    ahead.add(error.stream)
            if self.cache_guard and results:
                self.cache_guard.add_written(store, max(results, key=attrgetter("position")))
        for stream in ahead:
            self._remember_ahead(stream)
        positions: list[int] = []
        for (_, events, _), result in zip(parts, results, strict=True):
            positions += range(result.position - len(events) + 1, result.position + 1)
        return positions

    def _remember_ahead(self, stream: str) -> None:
        if len(self._ahead) >= AHEAD_MAX:
            self._ahead.clear()
        self._ahead.add(stream)

    def select_events(
        self,
        originator_id: UUID | str,
        *,
        gt: int | None = None,
        lte: int | None = None,
        desc: bool = False,
        limit: int | None = None,
    ) -> Sequence[StoredEvent]:
        """Return an aggregate's events with versions above `gt` and up to `lte`."""
        stream, after = str(originator_id), max(0, gt or 0)
        with self.datastore as store:
            try:
                events = (_read_backward if desc else _read_forward)(store, stream, after, lte, limit)
            except EventsDeleted as error:
                raise lost_events_error(stream) from error
            if self.cache_guard:
                self.cache_guard.check(store)
                for event in events[:1] + events[-1:]:
                    self.cache_guard.add(event)
            is_bounded = lte is not None or limit is not None
            if is_bounded and (not events or may_be_imported(events[0])) and _has_imported_gap(store, stream):
                raise lost_events_error(stream)
        if events and originator_version(events[0]) != events[0].version:
            self._remember_ahead(stream)
        return [
            StoredEvent(originator_id, version, event.type, event.data)
            for event, version in zip(events, map(originator_version, events), strict=True)
            if (gt is None or version > gt) and (lte is None or version <= lte)
        ][:limit]


class RewindApplicationRecorder(RewindAggregateRecorder, ApplicationRecorder):
    """Also numbers all events from 1, in commit order. Only deletions leave gaps."""

    def insert_events(self, stored_events: Sequence[StoredEvent], **_: Any) -> Sequence[int] | None:
        """Record events and return their notifications' IDs."""
        return self._insert(stored_events, None)

    def select_notifications(
        self,
        start: int | None,
        limit: int,
        stop: int | None = None,
        topics: Sequence[str] = (),
        *,
        inclusive_of_start: bool = True,
    ) -> Sequence[Notification]:
        """Return `limit` notifications at most, with IDs from `start` to `stop`."""
        after = 0 if start is None else max(0, start - 1 if inclusive_of_start else start)
        if stop is not None:
            limit = max(0, min(limit, stop - after))
        types = _types(topics)
        if types and stop is not None and not self._is_filter_cheaper(after, stop):
            types = None
        # If the topics are filtered here and not by the node, `limit` cannot bound the read: only the range does.
        scanned_max = None if stop is None else max(0, stop - after)
        with self.datastore as store:
            events = _read_log(store, after, stop, types, limit if types or not topics else scanned_max)
            return list(islice(_notifications(events, topics, text_ids=self.text_ids), limit))

    def _is_filter_cheaper(self, after: int, stop: int) -> bool:
        """Return whether the node should filter a range. It does not know `stop`, and may scan to the context's end."""
        length = stop - after
        return length > SHORT_RANGE_MAX and (self.max_notification_id() or 0) - after <= length * FILTER_SPEEDUP

    def max_notification_id(self) -> int | None:
        """Return the newest notification's ID. That is never a tombstone's position, which no follower would reach."""
        with self.datastore as store:
            events: Iterable[Event] = list(store.read_all(reverse=True, limit=1))
            if not all(map(has_content, events)):
                events = filter(has_content, store.read_all(reverse=True))
            return next((event.position for event in events), None)

    def subscribe(self, gt: int | None = None, topics: Sequence[str] = ()) -> Subscription[ApplicationRecorder]:
        """Return an iterator over notifications after `gt`: past ones, then each as it is recorded."""
        return RewindSubscription(self, gt, topics)


class RewindSubscription(Subscription[RewindApplicationRecorder]):
    """A subscription to notifications, served by the leader. It survives node failures."""

    def __init__(self, recorder: RewindApplicationRecorder, gt: int | None, topics: Sequence[str]) -> None:
        super().__init__(recorder, gt, topics)
        with recorder.datastore as store:
            self._events = store.subscribe(after=max(0, gt or 0), types=_types(topics), from_leaders=True)
        self._notifications = _notifications(self._events, topics, text_ids=recorder.text_ids)

    def stop(self) -> None:
        """End the iteration, from any thread."""
        super().stop()
        self._events.close()

    def __next__(self) -> Notification:
        with self._recorder.datastore:
            return next(self._notifications)


class RewindTrackingRecorder(RewindRecorder, TrackingRecorder):
    """Stores the tracking position of each upstream application in a mark of its name. Views derive from it."""

    def insert_tracking(self, tracking: Tracking, appends: Iterable[PartArgument] = ()) -> None:
        """Record a position, or raise `IntegrityError` if it is not beyond the last.

        `appends`: events that a view writes atomically with it, in the form that `Store.append_many` takes.
        """
        with self.datastore as store:
            store.append_many(appends, marks=_marks(tracking))

    def max_tracking_id(self, application_name: str) -> int | None:
        """Return the ID of the last notification of an application that was processed."""
        with self.datastore as store:
            return store.mark(application_name) or None


class RewindProcessRecorder(RewindTrackingRecorder, RewindApplicationRecorder, ProcessRecorder):
    """Records events atomically with the position of the notification that caused them."""

    def insert_events(self, stored_events: Sequence[StoredEvent], **kwargs: Any) -> Sequence[int] | None:
        """Record events and `tracking`, and return the notifications' IDs."""
        return self._insert(stored_events, kwargs.get("tracking"))


def _marks(tracking: Tracking) -> dict[str, int]:
    return {tracking.application_name: tracking.notification_id}


def _append(store: Store, parts: list[Part], tracking: Tracking | None) -> list[AppendResult]:
    if tracking is not None:
        return store.append_many(parts, marks=_marks(tracking))
    if len(parts) == 1:
        return [store.append(*parts[0])]  # cheaper than `append_many`
    return store.append_many(parts) if parts else []


def _is_only_ahead(store: Store, error: WrongExpectedVersion) -> bool:
    """Return whether an append was rejected only because the stream's aggregate starts at version 0.

    Raises `DataError` if the additional event is a tombstone.
    """
    if error.actual != error.expected + 1:
        return False
    return any(originator_version(last) != last.version for last in store.read(error.stream, reverse=True, limit=1))


def _read_forward(store: Store, stream: str, after: int, last: int | None, limit: int | None) -> list[Event]:
    """Return the events asked for and perhaps one more, since the stream may be one ahead."""
    if last is not None:
        limit = last - after if limit is None else min(limit, last - after)
    return list(store.read(stream, after=after, limit=None if limit is None else max(0, limit + 1)))


def _read_backward(store: Store, stream: str, after: int, last: int | None, limit: int | None) -> list[Event]:
    """Like `_read_forward`, but newest first."""
    if last is None:
        return list(store.read(stream, after=after, limit=limit, reverse=True))
    if limit is not None:
        last = min(last, store.version(stream))
        after = max(after, last - limit)
    return _read_forward(store, stream, after, last, None)[::-1]


def _has_imported_gap(store: Store, stream: str) -> bool:
    """Return whether an aggregate had lost its first events before an import, which has renumbered the rest.

    Only a tombstone shows that. Such an aggregate takes no further events, so its tombstones end the stream.
    """
    return any(map(marks_imported_gap, takewhile(lambda event: event.is_tombstone, newest_first(store, stream))))


def newest_first(store: Store, stream: str) -> Iterator[Event]:
    """Yield a stream's events in reverse. The newest is fetched alone, because it is nearly always enough."""
    for newest in store.read(stream, reverse=True, limit=1):
        yield newest
        yield from store.read(stream, after=None, reverse=True, before=newest.version)


def _types(topics: Sequence[str]) -> Sequence[str] | None:
    """Return the types for nodes to filter by. If there are too many topics, `_notifications` filters them."""
    return topics if 0 < len(topics) <= TYPES_MAX else None


def _read_log(
    store: Store, after: int, stop: int | None, types: Sequence[str] | None, page: int | None
) -> Iterator[Event]:
    """Yield the events between two positions. It reads `page` events, and more only if the caller asks for them.

    The caller does so after it has skipped some, because the library takes a short result for the end of the log.
    """
    while True:
        count = 0
        for event in store.read_all(after=after, limit=page, types=types):
            if stop is not None and event.position > stop:
                return
            yield event
            after, count = event.position, count + 1
        if not page or count < page or after == stop:
            return
        page *= 2


def _notifications(events: Iterable[Event], topics: Sequence[str], *, text_ids: bool) -> Iterator[Notification]:
    """Return the notifications of these topics. Not a generator, because one looks exhausted after an error."""
    wanted = frozenset(topics)

    def notification(event: Event) -> Notification:
        originator_id = event.stream if text_ids else _uuid(event.stream)
        return Notification(originator_id, originator_version(event), event.type, event.data, event.position)

    return map(
        notification, filter(has_content, filter(lambda event: event.type in wanted, events) if wanted else events)
    )


@lru_cache(UUIDS_MAX)
def _uuid(stream: str) -> UUID:
    try:
        return UUID(stream)
    except ValueError:
        raise DataError(f"aggregate {stream!r} has no UUID for its ID; set ORIGINATOR_ID_TYPE=text") from None
