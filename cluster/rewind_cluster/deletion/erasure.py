"""Erased events: what remains of an event when its content is erased.

An erased event keeps its type. Its ID is erased with its data and metadata, because `rewind import` derives IDs from
the content, so an ID would confirm a guess of the data.
"""

from collections.abc import Iterable

from rewind_cluster.columns import ID_BYTES, Events
from rewind_cluster.wire import ENCODER

ERASED_KEY = "$erased"  # the only key of an erased event's metadata
ERASED_ID = bytes(ID_BYTES)
ERASED_METADATA = ENCODER.encode({ERASED_KEY: True})
ERASED_REASON = "(removed with the event's content)"  # This replaces the reason why such an event was parked.
# A copy of an event that has waited this long in a buffer is not handed out, because the event may have been erased
# meanwhile. It is read again. The library keeps this limit. The gateway and push keep it once more for the events that
# they have taken from the library, so their limit is twice as long.
COPY_AGE_MAX_US = 5_000_000


# Short form: `RangeBuilder.build_row` in `fast/ranges.pxi`.
def erase(events: Events, offsets: Iterable[int]) -> Events:
    """Return the events with those at `offsets`, counted from 0, erased."""
    ids, datas = bytearray(events.ids), list(events.datas)
    metadatas: list[bytes | None] = list(events.metadatas or [None] * len(datas))
    for offset in offsets:
        ids[offset * ID_BYTES : (offset + 1) * ID_BYTES] = ERASED_ID
        datas[offset] = b""
        metadatas[offset] = ERASED_METADATA
    return Events(bytes(ids), events.types, datas, metadatas if any(metadatas) else None)


def is_erased(events: Events, offset: int) -> bool:
    """Return whether the event at `offset` has the form of an erased event."""
    return (
        events.metadatas is not None
        and events.metadatas[offset] == ERASED_METADATA
        and events.ids.startswith(ERASED_ID, offset * ID_BYTES)
        and not events.datas[offset]
    )
