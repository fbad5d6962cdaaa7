"""Past states: a stream as of a version or a time. They are neither taken from the cache nor put into it.

The later events are read too, though not decoded, because an imported stream may record its gap after that point.
"""

import math
from datetime import datetime

from rewind.app.base.deadline import Deadline
from rewind.app.base.runtimes import Runtime
from rewind.app.base.simulated_time import as_stored
from rewind.app.commands.folding import Loader
from rewind.app.commands.model import Model
from rewind.app.commands.outcomes import Outcome
from rewind.arguments import VERSION_MAX, check_until
from rewind.errors import EventsDeleted, InvalidArgument
from rewind.events import Event, marks_imported_gap
from rewind_cluster.names import shown


class _Search:
    """Takes a stream's events from the newest down, until it has `found` the last one of the past state."""

    def __init__(self, runtime: Runtime, version: int | None, until: datetime | int | None) -> None:
        if version is not None and until is not None:
            raise InvalidArgument("give either version or until, not both")
        if version is not None and (type(version) is not int or not 0 <= version <= VERSION_MAX):
            raise InvalidArgument(f"version {shown(version)} is not a version: give 0 or more, or a time as `until`")
        self._version = math.inf if version is None else version
        timestamp = None if until is None else as_stored(runtime, check_until(until))
        self._timestamp = math.inf if timestamp is None else timestamp
        self.found: Event | None = None
        self.newest_version = self.oldest_version = 0
        self.has_imported_gap = False

    def take(self, event: Event) -> bool:
        self.newest_version, self.oldest_version = self.newest_version or event.version, event.version
        self.has_imported_gap |= event.is_tombstone and marks_imported_gap(event)
        if event.version <= self._version and event.timestamp <= self._timestamp:
            self.found = event
        return self.found is not None


async def load_past[S, E](
    runtime: Runtime,
    model: Model[S, E],
    deadline: Deadline,
    stream: str,
    version: int | None,
    until: datetime | int | None,
) -> Outcome[S, E]:
    """Return a stream's state after the event with `version`, or after the last one that was appended by `until`."""
    search = _Search(runtime, version, until)
    if deadline.span:  # It waits for no other call.
        deadline.span.note_fold(deadline.began_s, 0)
    reader = runtime.store.read(stream, after=None, reverse=True, timeout=deadline.timeout_s)
    await runtime.consume(reader, lambda event: search.take(event) or (deadline.is_strict and not deadline.left_s()))
    if version is not None and version > search.newest_version:
        raise InvalidArgument(
            f"stream {stream!r} is at version {search.newest_version}, so it has no state as of version {version}: "
            "give a lower one, or none for the current state"
        )
    before = search.found.version + 1 if search.found else None
    entry = await Loader(runtime, model, deadline).load_whole(stream, before) if before else None
    if search.has_imported_gap and not model.partial and not (entry and entry.is_closed):
        text = f"stream {stream!r} has lost its first events before it was imported"
        raise EventsDeleted(f"{text}: give partial=True if the rest is enough", 1)
    if not (search.found and entry):
        if search.oldest_version > 1:
            raise _lost(stream, search.oldest_version)
        return Outcome((), model.initial(), 0, reader.token)
    if entry.position != search.found.position:  # It was deleted between the two reads.
        raise _lost(stream, None)
    return Outcome((), entry.state(), entry.version, entry.token)


def _lost(stream: str, first_version: int | None) -> EventsDeleted:
    return EventsDeleted(f"stream {stream!r} has lost all events up to that point: ask for a later one", first_version)
