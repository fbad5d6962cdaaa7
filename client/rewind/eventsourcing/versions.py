"""The mapping of aggregate versions to stream versions, which start at 1 and have no gaps.

If an aggregate's versions start at 0, its stream is *ahead*: the stream version is the aggregate's plus one, and each
event has the aggregate's version in its metadata. A recorder (the library's storage adapter) learns this from the
events and never guesses, because after a wrong guess a writer that has missed one event would pass the version check.
"""

from collections.abc import Iterable

from eventsourcing.persistence import DataError, StoredEvent

from rewind.events import Event, NewEvent

VERSION_KEY = "originator_version"

Part = tuple[str, list[NewEvent], int]  # stream, events and expected version, as for `append_many`


def has_content(event: Event) -> bool:
    """Return whether an event holds what the library has recorded: it is neither a tombstone nor erased."""
    return not event.is_tombstone and (event.packed_metadata is None or not event.erased)


def lost_events_error(stream: str) -> DataError:
    """Return the error for an aggregate whose history is not whole."""
    return DataError(f"events of aggregate {stream!r} were deleted or erased, so it cannot be loaded or changed")


def originator_version(event: Event) -> int:
    """Return the aggregate's version at an event. Raises `DataError` at a tombstone or an erased event."""
    if not has_content(event):
        raise lost_events_error(event.stream)
    return event.version if event.packed_metadata is None else int(event.metadata.get(VERSION_KEY, event.version))


def parts_of(stored_events: Iterable[StoredEvent], known: set[str], ahead: set[str]) -> list[Part]:
    """Return the parts of an append that succeeds only if each event follows the last one of its aggregate.

    `known`: streams already known to be one version ahead of their aggregate. `ahead`: the streams that this append
    treats as ahead; the function adds to this set.

    The store generates the event IDs. IDs derived from aggregate and version would be equal for two concurrent writers,
    and the second append would be deduplicated as a retry of the first.
    """
    parts: list[Part] = []
    events: list[NewEvent] = []
    expected_next = None
    is_ahead = False
    for stored in stored_events:
        version = stored.originator_version
        if (stored.originator_id, version) != expected_next:
            stream = str(stored.originator_id)
            if version < 0:
                raise DataError(f"aggregate {stream!r} has version {version}; let versions begin with 0 or 1")
            if version == 0 or stream in known:
                ahead.add(stream)
            is_ahead = stream in ahead
            events = []
            parts.append((stream, events, version if is_ahead else version - 1))
        events.append(NewEvent(stored.topic, stored.state, None, {VERSION_KEY: version} if is_ahead else None))
        expected_next = stored.originator_id, version + 1
    return parts
