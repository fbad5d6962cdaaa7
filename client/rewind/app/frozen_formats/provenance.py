"""Provenance: the identity of an event that a timer or a reactor writes. Its derivation must never change.

After a restore, such an event is written again, with another timestamp and perhaps another version. Its provenance
stays the same, because it derives from the event that set the timer, or from the reactor's cause. Effects make their
keys from it. It is stored with the event's version under a reserved key of the metadata, which `Event.metadata`
leaves out.
"""

import hashlib
import re
from collections import Counter
from collections.abc import Iterable, Mapping
from typing import Any

import msgpack

from rewind.events import Event
from rewind_cluster.causes import PROVENANCE_KEY

PROVENANCE_BYTES = 12  # as much as a command's key has
_TIME = re.compile(rb'"\d{4}-\d\d-\d\dT\d\d:[^"]*"')


def derive(*parts: str) -> str:
    """Return a provenance that differs if any part does."""
    text = "".join(f"{len(part)}:{part}" for part in parts)
    return hashlib.sha256(text.encode(errors="surrogatepass")).digest()[:PROVENANCE_BYTES].hex()


def provenance_in(metadata: Mapping[str, Any], version: int) -> str | None:
    """Return the provenance in an event's stored metadata, unless a writer has copied that from another event."""
    provenance, _, own = str(metadata.get(PROVENANCE_KEY)).partition(":")
    return provenance if own == str(version) else None


def provenance_of(event: Event) -> str | None:
    """Return an event's provenance. It has none if it is erased, or if no timer or reactor has written it."""
    packed = event.packed_metadata
    return (
        provenance_in(msgpack.unpackb(packed), event.version) if packed and PROVENANCE_KEY.encode() in packed else None
    )


def identity_of(event: Event) -> str:
    """Return what identifies an event within its stream. A version is not enough, because it can be used again."""
    return provenance_of(event) or f"{event.version}:{event.timestamp}"


class Provenances:
    """The provenances of one decision's events, of which `types` has the stored names.

    After a restore, the decision may be another, as when it pays a queue that has changed. So events of one type are
    told apart by their content, without its times, and only then by their order. The only event of its type keeps
    its provenance whatever its content, because a repeated invoice may have another amount or a random ID. No rule also
    keeps an event's provenance when it becomes the only one, or stops being that.
    """

    def __init__(self, cause: str, types: Iterable[str]) -> None:
        self._cause = cause
        self._types = Counter(types)
        self._counts = Counter[tuple[str, str]]()

    def next_for(self, event_type: str, version: int, content: bytes = b"") -> dict[str, str]:
        """Return the metadata for the next event. `content` must be nothing that an erasure of fields may take."""
        text = _TIME.sub(b"", content).decode() if self._types[event_type] > 1 else ""
        self._counts[event_type, text] += 1
        provenance = derive(self._cause, event_type, str(self._counts[event_type, text]), *filter(None, [text]))
        return {PROVENANCE_KEY: f"{provenance}:{version}"}
