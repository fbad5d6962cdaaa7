"""Snapshots: a stream for each aggregate, in a context of their own, so that they take no notification's ID.

Their versions have holes and may come in any order, so each names its own in its metadata. One that comes after a
higher one is marked as late. Any other is higher than all before it: a search from the newest one may end there.
"""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Any
from uuid import UUID

from eventsourcing.persistence import AggregateRecorder, IntegrityError, StoredEvent

from rewind.blocking.store import Store
from rewind.errors import WrongExpectedVersion
from rewind.events import NO_STREAM, Event, NewEvent
from rewind.eventsourcing.recorders import RewindRecorder
from rewind.eventsourcing.versions import VERSION_KEY, originator_version

LATE_KEY = "late"


class RewindSnapshotRecorder(RewindRecorder, AggregateRecorder):
    """Keeps snapshots, and finds an aggregate's highest with one read unless a late one came after it."""

    def insert_events(self, stored_events: Sequence[StoredEvent], **_: Any) -> Sequence[int] | None:
        """Record snapshots, each by itself. Raises `IntegrityError` at one whose version has a snapshot."""
        with self.datastore as store:
            for snapshot in stored_events:
                while True:
                    with suppress(WrongExpectedVersion):  # another one came between, perhaps of another version
                        _insert(store, snapshot)
                        break
        return None

    def select_events(
        self,
        originator_id: UUID | str,
        *,
        gt: int | None = None,
        lte: int | None = None,
        desc: bool = False,
        limit: int | None = None,
    ) -> Sequence[StoredEvent]:
        """Return an aggregate's snapshots with versions above `gt` and up to `lte`."""
        found = []
        in_order = 0
        with self.datastore as store:
            for event in _newest_first(store, str(originator_id)):
                version = originator_version(event)
                if (gt is None or version > gt) and (lte is None or version <= lte):
                    found.append(StoredEvent(originator_id, version, event.type, event.data))
                    in_order += not event.metadata[LATE_KEY]
                if desc and in_order == limit:
                    break
        return sorted(found, key=lambda snapshot: snapshot.originator_version, reverse=desc)[:limit]


def _insert(store: Store, snapshot: StoredEvent) -> None:
    stream, version = str(snapshot.originator_id), snapshot.originator_version
    expected, late = NO_STREAM, False
    for event in _newest_first(store, stream):
        expected = max(expected, event.version)
        other = originator_version(event)
        if other == version:
            raise IntegrityError(f"aggregate {stream!r} has a snapshot of version {version} already")
        if other > version:
            late = True
        elif not event.metadata[LATE_KEY]:
            break
    metadata = {VERSION_KEY: version, LATE_KEY: late}
    store.append(stream, NewEvent(snapshot.topic, snapshot.state, None, metadata), expected)


def _newest_first(store: Store, stream: str) -> Iterator[Event]:
    """Yield a stream's events in reverse. The newest is fetched alone, for it is nearly always enough."""
    for newest in store.read(stream, reverse=True, limit=1):
        yield newest
        yield from (event for event in store.read(stream, reverse=True) if event.version < newest.version)
