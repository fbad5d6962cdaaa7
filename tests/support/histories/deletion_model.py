"""A reference model of what readers see of one context in one partition, computed from the uncompacted log.

It shares no logic with the node's indexes: it keeps every event in a list, and removes or erases them one by one.
"""

from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from typing import ClassVar, NamedTuple

from histories.field_model import data_without
from histories.logs import SIBLING
from histories.uncompacted import LoggedEvent, events_of, records_of
from rewind.events import Event
from rewind_cluster.deletion.records import Deletion, unpack_deletion, unpack_watermark
from rewind_cluster.entry import RECORDS, Entry
from rewind_cluster.records import RecordKind, iterate_body

_OF_SIBLING = LoggedEvent(SIBLING, 0, 0, "", b"", b"", None)


class Visible(NamedTuple):
    """An event as readers see it. An erased event has no data."""

    position: int
    stream: str
    version: int
    data: bytes


def visible(events: Iterable[Event]) -> list[Visible]:
    """Return the events that a client has read, in the model's form."""
    return [Visible(event.position, event.stream, event.version, event.data) for event in events]


@dataclass(frozen=True, slots=True)
class View:
    """The events that are left at one log index. `expired` is the position of the last expired event."""

    events: tuple[Visible, ...] = ()
    expired: int = 0
    deleted_streams: frozenset[int] = frozenset()  # the positions of the tombstones of whole streams
    # A leader also refuses appends between those of one entry. These are the streams and versions at such moments.
    within_entry: frozenset[tuple[str, int]] = frozenset()
    without_id: frozenset[int] = frozenset()  # the positions at which the field `$id` is erased

    def stream(self, name: str) -> list[Visible]:
        """Return the events that are left of a stream."""
        return [event for event in self.events if event.stream == name]

    def version(self, name: str) -> int:
        """Return a stream's version."""
        return max((event.version for event in self.stream(name)), default=0)

    def names(self) -> list[str]:
        """Return the streams that a listing has."""
        last_positions = {event.stream: event.position for event in self.events}
        return sorted(name for name, position in last_positions.items() if position not in self.deleted_streams)

    def after(self, entry: Entry, context: int) -> View:
        """Return the view after an entry. Raises `AssertionError` if its versions do not continue their streams."""
        if entry.context != context and not records_of(entry, RecordKind.WATERMARK):
            return self
        view, versions = self, set()
        for (_, position), event in sorted(events_of(entry).items()) if entry.context == context else ():
            assert event.version == view.version(event.stream) + 1, f"entry {entry.index} has {event}"
            view = replace(view, events=(*view.events, Visible(position, event.stream, event.version, event.data)))
            versions.add((event.stream, event.version))
        for record in iterate_body(entry.body) if entry.kind is RECORDS else ():
            if record.kind == RecordKind.DELETION and entry.context == context:
                view = view._after_deletion(unpack_deletion(record.payload))
            elif record.kind == RecordKind.WATERMARK and (mark := unpack_watermark(record.payload)).context == context:
                kept = tuple(event for event in view.events if event.position > mark.position)
                view = replace(view, events=kept, expired=mark.position)
        return replace(view, within_entry=frozenset(versions))

    def _after_deletion(self, deletion: Deletion) -> View:
        events, deleted_streams, without_id = [], self.deleted_streams, self.without_id
        for event in self.events:
            if event.stream != deletion.stream:
                events.append(event)
            elif event.version >= deletion.first_version:
                is_erased = any(first <= event.version <= last for first, last in deletion.erased)
                left = data_without(event.data, deletion.fields) if is_erased and deletion.fields else b""
                events.append(event._replace(data=left) if is_erased else event)
                if is_erased and "$id" in deletion.fields:
                    without_id |= {event.position}
                if deletion.is_whole and event.version == deletion.version:
                    deleted_streams |= {event.position}
        return View(tuple(events), self.expired, deleted_streams, without_id=without_id)


def views_of(log: Iterable[Entry], context: int) -> list[View]:
    """Return the view at each index of an uncompacted log, from 0 on."""
    views = [View()]
    for entry in log:
        views.append(views[-1].after(entry, context))
    return views


@dataclass(slots=True)
class Lifetime:
    """An event with the log indexes at which it was logged, and at which it was first removed, erased and expired.

    `removed_by` is the position of the tombstone that has removed it. `fields` has the index at which each erased field
    was first erased.
    """

    NEVER: ClassVar[int] = 1 << 62

    position: int
    event: LoggedEvent
    logged: int
    removed: int = NEVER
    removed_by: int = 0
    erased: int = NEVER
    expired: int = NEVER
    fields: dict[str, int] = field(default_factory=dict)

    @property
    def reduced(self) -> int:
        """The index at which fields of it were first erased."""
        return min(self.fields.values(), default=self.NEVER)

    def forms(self, floor: int, ceiling: int) -> list[LoggedEvent]:
        """Return the forms that the event has had between two log indexes."""
        return [self.at(index) for index in (floor, self.erased, *self.fields.values()) if floor <= index <= ceiling]

    def at(self, index: int) -> LoggedEvent:
        """Return the event after the erasures up to a log index."""
        return (
            self.event.erased
            if self.erased <= index
            else self.event.without([name for name, at in self.fields.items() if at <= index])
        )

    def is_missing(self, index: int, *, or_expired: bool) -> bool:
        """Return whether the event was removed, or perhaps has expired, by a log index."""
        return self.removed <= index or (or_expired and self.expired <= index)


def lifetimes_of(log: Iterable[Entry], context: int) -> dict[int, Lifetime]:
    """Return the lifetimes of a context's events in an uncompacted log, by position.

    A position that a split has given to a sibling has an event that is removed from the start. It expires as others do.
    """
    found: dict[int, Lifetime] = {}
    kept: list[Lifetime] = []  # These have not expired. A stream's name may be used again after that.
    for entry in log:
        events = events_of(entry)
        for offset in range(entry.event_count) if entry.context == context else ():
            position = entry.first_position + offset
            event = events.get((context, position))
            lifetime = Lifetime(position, event or _OF_SIBLING, entry.index, removed=Lifetime.NEVER if event else 0)
            kept.append(found.setdefault(position, lifetime))
        for record in records_of(entry, RecordKind.DELETION) if entry.context == context else ():
            deletion = unpack_deletion(record.payload)
            own = {each.event.version: each for each in kept if each.event.stream == deletion.stream}
            for version, each in own.items():
                if version < deletion.first_version and not each.removed_by:
                    each.removed, each.removed_by = entry.index, own[deletion.version].position
                if any(first <= version <= last for first, last in deletion.erased):
                    each.fields = dict.fromkeys(deletion.fields, entry.index) | each.fields
                    each.erased = each.erased if deletion.fields else min(each.erased, entry.index)
        for watermark in (unpack_watermark(record.payload) for record in records_of(entry, RecordKind.WATERMARK)):
            while watermark.context == context and kept and kept[0].position <= watermark.position:
                kept.pop(0).expired = entry.index
    return found
