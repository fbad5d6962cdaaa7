"""Snapshots for the library `eventsourcing`: one stream per aggregate, in another context than the events.

Snapshot versions have gaps and can arrive in any order, so the version is stored in the event's metadata. A snapshot
that is appended after one with a higher version is marked as late. A snapshot that is not late has a higher version
than all before it, so a backward search can stop there.
"""

from collections.abc import Iterator, Sequence
from typing import Any
from uuid import UUID

from eventsourcing.persistence import AggregateRecorder, IntegrityError, StoredEvent

from rewind.blocking.store import Store
from rewind.errors import WrongExpectedVersion
from rewind.events import NO_STREAM, Event, NewEvent
from rewind.eventsourcing.recorders import RewindRecorder
from rewind.eventsourcing.versions import VERSION_KEY, Part, originator_version

LATE_KEY = "late"


class RewindSnapshotRecorder(RewindRecorder, AggregateRecorder):
    """Stores snapshots. Finding an aggregate's highest version takes one read, unless a late snapshot follows it."""

    def insert_events(self, stored_events: Sequence[StoredEvent], **_: Any) -> Sequence[int] | None:
        """Record snapshots, or raise `IntegrityError` and record none if any of their versions already has one.

        Aggregates live in different partitions, so each has an append of its own. All are checked before the first.
        """
        by_stream: dict[str, list[StoredEvent]] = {}
        for snapshot in stored_events:
            by_stream.setdefault(str(snapshot.originator_id), []).append(snapshot)
        with self.datastore as store:
            appends = [_prepare(store, stream, snapshots) for stream, snapshots in by_stream.items()]
            for append, snapshots in zip(appends, by_stream.values(), strict=True):
                _insert(store, append, snapshots)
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
        in_order = 0  # This counts the snapshots found that are not late.
        with self.datastore as store:
            for event in _newest_first(store, str(originator_id)):
                version = originator_version(event)
                if (gt is None or version > gt) and (lte is None or version <= lte):
                    found.append(StoredEvent(originator_id, version, event.type, event.data))
                    in_order += not event.metadata[LATE_KEY]
                if desc and in_order == limit:
                    break
        return sorted(found, key=lambda snapshot: snapshot.originator_version, reverse=desc)[:limit]


def _insert(store: Store, append: Part, snapshots: list[StoredEvent]) -> None:
    while True:
        try:
            store.append(*append)
        except WrongExpectedVersion:  # another writer has appended a snapshot, perhaps of another version
            append = _prepare(store, append[0], snapshots)
        else:
            return


def _prepare(store: Store, stream: str, snapshots: list[StoredEvent]) -> Part:
    """Return the append of one aggregate's snapshots, or raise `IntegrityError` if a version has a snapshot already.

    The append expects the stream version that was read, so it fails if another writer invalidates this check.
    """
    lowest = min(snapshot.originator_version for snapshot in snapshots)
    expected, used_versions = NO_STREAM, set()
    for event in _newest_first(store, stream):
        expected = max(expected, event.version)
        used_versions.add(originator_version(event))
        if originator_version(event) < lowest and not event.metadata[LATE_KEY]:
            break
    events = []
    for snapshot in snapshots:
        version = snapshot.originator_version
        if version in used_versions:
            raise IntegrityError(f"aggregate {stream!r} has a snapshot of version {version} already")
        used_versions.add(version)
        metadata = {VERSION_KEY: version, LATE_KEY: version < max(used_versions)}
        events.append(NewEvent(snapshot.topic, snapshot.state, None, metadata))
    return stream, events, expected


def _newest_first(store: Store, stream: str) -> Iterator[Event]:
    """Yield a stream's events in reverse. The newest is fetched alone, because it is nearly always enough."""
    for newest in store.read(stream, reverse=True, limit=1):
        yield newest
        yield from (event for event in store.read(stream, reverse=True) if event.version < newest.version)
