"""The calls of the deletion workload as journals record them, and the test words by which its events are found."""

import re
import zlib
from collections.abc import Iterable
from datetime import timedelta
from typing import Any, NamedTuple
from uuid import UUID, uuid4

from rewind import Event, NewEvent

PEOPLE = "people"  # Clients delete, truncate and erase the streams of this context.
MAX_EVENTS = 40
MAX_AGE_S = 20
RETENTIONS: dict[str, dict[str, Any]] = {
    "clicks": {"max_events": MAX_EVENTS},
    "visits": {"max_age": timedelta(seconds=MAX_AGE_S)},
}
TEMPORARY = "temporary-"  # Clients create and delete the contexts with this prefix.

WORD_PREFIX = b"forget me: "
ID_PREFIX = bytes.fromhex("f0e6e7a1b2")
_TRACES = re.compile(re.escape(WORD_PREFIX) + b"([0-9a-f]{32})|(" + re.escape(ID_PREFIX) + b".{11})", re.DOTALL)

ACKNOWLEDGED, REFUSED, UNKNOWN = "acknowledged", "refused", "unknown"


def new_secret(padding_bytes: int) -> NewEvent:
    """Return an event whose data and metadata have a test word, which is made of its ID."""
    event_id = UUID(bytes=ID_PREFIX + uuid4().bytes[len(ID_PREFIX) :])
    word = WORD_PREFIX + event_id.hex.encode()
    return NewEvent("Confided", b"." * padding_bytes + word, event_id, {"word": word.decode()})


def secrets_in(content: bytes) -> set[str]:
    """Return the IDs of the events whose test word or ID is in a file's content."""
    return {word.decode() or event_id.hex() for word, event_id in _TRACES.findall(content)}


class Seen(NamedTuple):
    """An event as a reader got it. `checksum` covers its data and metadata."""

    position: int
    stream: str
    version: int
    id: str
    checksum: int


def checksum_of(data: bytes, metadata: bytes | None) -> int:
    """Return the checksum of an event's content."""
    return zlib.crc32(data + (metadata or b""))


def seen(events: Iterable[Event]) -> list[Seen]:
    """Return the records of events that were read."""
    return [
        Seen(each.position, each.stream, each.version, each.id.hex, checksum_of(each.data, each.packed_metadata))
        for each in events
    ]


class Write(NamedTuple):
    """An append, or a deletion in a stream. `position` is that of its last event, if it was acknowledged.

    `argument` has the event IDs for `append`, `before` for `truncate`, and the versions for `erase`, or None for all.
    """

    context: int
    partition: int
    stream: str
    operation: str
    argument: Any
    begun_us: int
    ended_us: int = 0
    outcome: str = UNKNOWN
    position: int = 0


class Read(NamedTuple):
    """The events that a read or a subscription got from one partition, of one `stream` or of all.

    It claims to have all that is left after the position `after`, up to `through`, or to the end if that is None.
    """

    context: int
    partition: int
    stream: str | None
    after: int
    through: int | None
    is_fresh: bool
    begun_us: int
    ended_us: int
    events: list[Seen]


class DeletionCalls:
    """All journaled calls. `deleted_contexts` says of each context to delete whether that was acknowledged."""

    def __init__(self) -> None:
        self.writes: dict[tuple[int, int], Write] = {}
        self.reads: list[Read] = []
        self.deleted_contexts: dict[int, bool] = {}

    def add(self, kind: str, *fields: Any) -> None:
        """Add a journal's record. The record of a call's end replaces that of its beginning."""
        if kind == "write":
            self.writes[fields[0], fields[1]] = Write(*fields[2:])
        elif kind == "read":
            self.reads.append(Read(*fields[:-1], [Seen(*each) for each in fields[-1]]))
        else:
            self.deleted_contexts[fields[0]] = fields[1]
