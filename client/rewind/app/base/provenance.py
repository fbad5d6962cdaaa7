"""Provenance: the identity of an event that a timer or a reactor writes. Its derivation must never change.

After a restore, such an event is written again, with another timestamp and perhaps another version. Its provenance
stays the same, because it derives from the event that set the timer, or from the reactor's cause. Effects make their
keys from it. It is stored under a reserved key of the metadata, which `Event.metadata` leaves out.
"""

import hashlib
from collections import Counter

import msgpack

from rewind.events import PROVENANCE_KEY, Event

PROVENANCE_BYTES = 12  # as much as a command's key has


def derive(*parts: str) -> str:
    """Return a provenance that differs if any part does."""
    text = "".join(f"{len(part)}:{part}" for part in parts)
    return hashlib.sha256(text.encode(errors="surrogatepass")).digest()[:PROVENANCE_BYTES].hex()


def provenance_of(event: Event) -> str | None:
    """Return an event's provenance. It has none if it is erased, or if no timer or reactor has written it."""
    packed = event.packed_metadata
    provenance = msgpack.unpackb(packed).get(PROVENANCE_KEY) if packed and PROVENANCE_KEY.encode() in packed else None
    return provenance if isinstance(provenance, str) else None


def identity_of(event: Event) -> str:
    """Return what identifies an event within its stream. A version is not enough, because it can be used again."""
    return provenance_of(event) or f"{event.version}:{event.timestamp}"


class Provenances:
    """The provenances of one decision's events. Each type is counted apart, because a repetition may differ."""

    def __init__(self, cause: str) -> None:
        self._cause = cause
        self._counts = Counter[str]()

    def next_for(self, event_type: str) -> dict[str, str]:
        """Return the metadata for the next event of a type."""
        self._counts[event_type] += 1
        return {PROVENANCE_KEY: derive(self._cause, event_type, str(self._counts[event_type]))}
