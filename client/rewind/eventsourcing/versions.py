"""Aggregates' versions as streams' versions, which begin with 1 and have no holes.

The stream of an aggregate that begins with 0 is one ahead, and each of its events names the aggregate's version in its
metadata. That a stream is ahead is learnt from its events and never guessed: with a wrong guess, a writer who has
missed one event would expect just the version that the stream has.
"""

from collections.abc import Iterable

from eventsourcing.persistence import DataError, StoredEvent

from rewind.events import Event, NewEvent

VERSION_KEY = "originator_version"

Part = tuple[str, list[NewEvent], int]  # as `append_many` takes it


def originator_version(event: Event) -> int:
    """Return the aggregate's version at an event."""
    return event.version if event.packed_metadata is None else int(event.metadata.get(VERSION_KEY, event.version))


def parts_of(stored_events: Iterable[StoredEvent], known: set[str], ahead: set[str]) -> list[Part]:
    """Return the parts of an append that is taken only if each event follows the last one of its aggregate.

    `known`: streams that were seen to be ahead. `ahead`: those that count as such in this append; it is added to.

    The store draws the events' IDs. Derived from aggregate and version, those of two rivals would be the same, and the
    second one's append would pass for a repetition of the first.
    """
    parts: list[Part] = []
    events: list[NewEvent] = []
    following = None
    is_ahead = False
    for stored in stored_events:
        version = stored.originator_version
        if (stored.originator_id, version) != following:
            stream = str(stored.originator_id)
            if version < 0:
                raise DataError(f"aggregate {stream!r} has version {version}; let versions begin with 0 or 1")
            if version == 0 or stream in known:
                ahead.add(stream)
            is_ahead = stream in ahead
            events = []
            parts.append((stream, events, version if is_ahead else version - 1))
        events.append(NewEvent(stored.topic, stored.state, None, {VERSION_KEY: version} if is_ahead else None))
        following = stored.originator_id, version + 1
    return parts
