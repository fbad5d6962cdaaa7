"""Causes: the keys of metadata by which an event names its cause and its request. Clients write them, and nodes read.

`causation_id` has the cause's `STREAM:VERSION`. That alone names no event for certain: another context may have the
same stream, an expired stream begins again at version 1, and an import renumbers versions. So `rewind.app` adds a
*cause stamp* under a reserved key, which is one of these texts:

- `CONTEXT:TIMESTAMP`, with the number of the cause's context, and the cause's timestamp.
- `timer`, if the cause is the `$timers` event of the same stream that has set the timer. A stream cannot begin again
  while it has a timer, so this needs no timestamp, which the writer may never have read.

A `$timers` event has no `causation_id`, because it comes first in its append, and a program that waits for the answer
to an event would take it for that. Its stamp is followed by a space and the `STREAM:VERSION` instead.

A context is given by its number, because whoever may read the event need not be allowed to know that context's name.
"""

import re
from collections.abc import Mapping
from typing import Any, Final

CORRELATION_KEY: Final = "correlation_id"
CAUSE_KEY: Final = "causation_id"
CAUSE_STAMP_KEY: Final = "$cause"
TIMER_STAMP: Final = "timer"
PROVENANCE_KEY: Final = "$provenance"  # the key of `rewind.app.frozen_formats.provenance`

_PLACE = re.compile(r"(.+):([1-9]\d{0,17})", re.ASCII | re.DOTALL)
_STAMP = re.compile(r"(\d{1,10}):(\d{1,20})", re.ASCII)


def cause_metadata(context: int, stream: str, version: int, timestamp: int) -> dict[str, str]:
    """Return the metadata that names an event as the cause."""
    return {CAUSE_KEY: f"{stream}:{version}", CAUSE_STAMP_KEY: f"{context}:{timestamp}"}


def cause_of_timers(metadata: Mapping[str, Any]) -> dict[str, str]:
    """Return the metadata of a `$timers` event that names the cause in its command's metadata, if that has a stamp."""
    place, stamp = metadata.get(CAUSE_KEY), metadata.get(CAUSE_STAMP_KEY)
    return {CAUSE_STAMP_KEY: f"{stamp} {place}"} if place and stamp else {}


def stored_cause(metadata: Mapping[Any, Any]) -> tuple[object, object]:
    """Return what an event's metadata has as the cause's `STREAM:VERSION`, and as its stamp."""
    stored = metadata.get(CAUSE_STAMP_KEY)
    stamp, _, place = stored.partition(" ") if isinstance(stored, str) else (None, "", "")
    return place or metadata.get(CAUSE_KEY), stamp


def parse_place(causation_id: object) -> tuple[str, int] | None:
    """Return the stream and the version in a `causation_id`, or None if it has another form."""
    found = _PLACE.fullmatch(causation_id) if isinstance(causation_id, str) else None
    return (found[1], int(found[2])) if found else None


def parse_stamp(stamp: object) -> tuple[int, int] | None:
    """Return the context's number and the timestamp in a cause stamp, or None if it has another form."""
    found = _STAMP.fullmatch(stamp) if isinstance(stamp, str) else None
    return (int(found[1]), int(found[2])) if found else None
