"""Repetitions: the comparison that decides whether an append repeats stored events, for nodes and clients alike.

An event repeats another if they agree in ID, type, data, and the tags that the append's condition names. Other tags and
the metadata may differ, because a retry may have a new request tag or trace ID, or come from a newer program.

The comparison takes *fingerprints*, so that a leader need not keep the events of an append whose refusal is pending.
"""

from enum import Enum, auto

from xxhash import xxh3_64_digest, xxh3_128_digest

from rewind_cluster.columns import ID_BYTES, Events
from rewind_cluster.queries import ConditionRow
from rewind_cluster.tags import tags_in

CONTENT_END = ID_BYTES + 16
FINGERPRINT_BYTES = CONTENT_END + 8  # An event's ID, a hash of its type and data, and a hash of its named tags.


class Difference(Enum):
    """The first respect in which two events differ."""

    ID = auto()
    CONTENT = auto()
    TAGS = auto()


def named_tags(condition: ConditionRow | None) -> frozenset[str]:
    """Return the tags that a condition names."""
    return frozenset(tag for match in condition.query for tag in match.tags) if condition else frozenset()


def fingerprint(
    event_id: bytes, kind: str, data: bytes, metadata: bytes | None = None, named: frozenset[str] = frozenset()
) -> bytes:
    """Return the fingerprint of an event. Of its packed metadata, only the tags in `named` count."""
    tags = "\0".join(sorted(named.intersection(tags_in(metadata)))) if named else ""
    return event_id + xxh3_128_digest(b"%b\0%b" % (kind.encode(), data)) + xxh3_64_digest(tags.encode())


def fingerprints(events: Events, named: frozenset[str] = frozenset()) -> bytes:
    """Return the fingerprints of events, joined."""
    ids = (events.ids[at : at + ID_BYTES] for at in range(0, len(events.ids), ID_BYTES))
    metadatas = events.metadatas or [None] * events.event_count
    return b"".join(fingerprint(*each, named) for each in zip(ids, events.types, events.datas, metadatas, strict=True))


def first_difference(stored: bytes, wanted: bytes) -> tuple[int, Difference] | None:
    """Return the index of the first stored fingerprint that `wanted` does not repeat, and how it differs, or None."""
    for index, at in enumerate(range(0, len(stored), FINGERPRINT_BYTES)):
        if wanted.startswith(stored[at : at + FINGERPRINT_BYTES], at):
            continue
        if wanted.startswith(stored[at : at + CONTENT_END], at):
            return index, Difference.TAGS
        return index, Difference.CONTENT if wanted.startswith(stored[at : at + ID_BYTES], at) else Difference.ID
    return None
