"""A reference model of what readers see of one context in one partition, computed from the uncompacted log.

It shares no logic with the node's indexes: it keeps every event in a list, and removes or erases them one by one.
"""

from collections.abc import Iterable
from dataclasses import dataclass, replace
from typing import NamedTuple

from histories.uncompacted import events_of
from rewind_cluster.deletion.records import Deletion, unpack_deletion, unpack_watermark
from rewind_cluster.entry import RECORDS, Entry
from rewind_cluster.records import RecordKind, iterate_body


class Visible(NamedTuple):
    """An event as readers see it. An erased event has no data."""

    position: int
    stream: str
    version: int
    data: bytes


@dataclass(frozen=True, slots=True)
class View:
    """The events that are left at one log index. `expired` is the position of the last expired event."""

    events: tuple[Visible, ...] = ()
    expired: int = 0
    deleted_streams: frozenset[int] = frozenset()  # These are the positions of the tombstones of whole streams.
    # A leader also refuses appends between those of one entry. These are the streams and versions at such moments.
    within_entry: frozenset[tuple[str, int]] = frozenset()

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

    def after(self, entry: Entry, context: int) -> "View":
        """Return the view after an entry. Raises `AssertionError` if its versions do not continue their streams."""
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

    def _after_deletion(self, deletion: Deletion) -> "View":
        events, deleted_streams = [], self.deleted_streams
        for event in self.events:
            if event.stream != deletion.stream:
                events.append(event)
            elif event.version >= deletion.first_version:
                is_erased = any(first <= event.version <= last for first, last in deletion.erased)
                events.append(event._replace(data=b"") if is_erased else event)
                if deletion.is_whole and event.version == deletion.version:
                    deleted_streams |= {event.position}
        return View(tuple(events), self.expired, deleted_streams)


def views_of(log: Iterable[Entry], context: int) -> list[View]:
    """Return the view at each index of an uncompacted log, from 0 on."""
    views = [View()]
    for entry in log:
        views.append(views[-1].after(entry, context))
    return views
