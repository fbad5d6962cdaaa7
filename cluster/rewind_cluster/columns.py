"""The columnar format in which batches of appends are sent and stored.

Most appends have one event for one stream, and tens of thousands arrive per second. So a client's message and a log
record hold a *run* (record batch) of appends as columns: one array of streams, one of versions, one of data. A run is
decoded in one call, and validated and indexed with built-ins that process a whole array at once.

A run holds *appends*; an append has *parts*, one per stream; a part has *events*. `counts` gives the events of each
part, or None where each has one; `parts` the parts of each append, or None where each has one.

The client packs a run's events, and nodes store them unchanged. They are one msgpack array of four columns, `[ids,
types, datas, metadatas]`: the IDs concatenated, 16 bytes each; the types as strings; the data as bytes; and for each
event its metadata as a packed map or nil. The last column is nil if no event has metadata.
"""

from collections.abc import Iterator, Sequence
from functools import partial
from typing import Annotated, NamedTuple, TypeVar

import msgpack
import msgspec
from msgspec.structs import astuple

from rewind_cluster import wire
from rewind_cluster.errors import DamagedError, InvalidArgumentError, ProtocolError, TooLargeError
from rewind_cluster.fast import native_fast_path
from rewind_cluster.names import DATA_BYTES_MAX, METADATA_BYTES_MAX, TYPE_BYTES_MAX, check_type_text
from rewind_cluster.tags import TAGS_KEY, check_tags, count_pairs, has_tags, tags_in

ID_BYTES = 16
COLUMN_ITEMS_MAX = 65_536  # Events per run. This bounds memory, because hostile input can pack an item into each byte.
_STRINGS_ONLY = {str}
_INTEGERS_ONLY = {int}

Item = TypeVar("Item")
Column = Annotated[list[Item], msgspec.Meta(max_length=COLUMN_ITEMS_MAX)]
Counts = Sequence[int] | None


class Events(NamedTuple):
    """Events, column by column. `metadatas` holds packed maps or None; it is None where no event has any."""

    ids: bytes
    types: Sequence[str]
    datas: Sequence[bytes]
    metadatas: Sequence[bytes | None] | None

    @property
    def event_count(self) -> int:
        """The number of events."""
        return len(self.types)

    def slice(self, start: int, stop: int) -> Events:
        """Return the events from number `start` to before `stop`, counted from 0."""
        metadatas = None if self.metadatas is None else self.metadatas[start:stop]
        if metadatas is not None and not any(metadatas):
            metadatas = None  # Only events outside the slice have metadata.
        ids = self.ids[start * ID_BYTES : stop * ID_BYTES]
        return _new_events((ids, self.types[start:stop], self.datas[start:stop], metadatas))

    def select(self, numbers: Sequence[int]) -> Events:
        """Return the events with these numbers, counted from 0."""
        ids, types, datas, metadatas = self
        if metadatas is not None and not any(metadatas := [metadatas[number] for number in numbers]):
            metadatas = None
        ids = b"".join([ids[number * ID_BYTES : (number + 1) * ID_BYTES] for number in numbers])
        return _new_events((ids, [types[each] for each in numbers], [datas[each] for each in numbers], metadatas))


class _Columns(msgspec.Struct, array_like=True, gc=False):
    """Packed events. Fields that a later version adds are ignored."""

    ids: bytes
    types: Column[str]
    datas: Column[bytes]
    metadatas: Column[bytes | None] | None


_decode = msgspec.msgpack.Decoder(_Columns).decode
_new_events = partial(tuple.__new__, Events)  # Like `Events._make`, but without the cost of a Python call.


def size_of(counts: Counts, length: int) -> int:
    """Return the total of `length` counts: the events of that many parts, or the parts of that many appends."""
    return length if counts is None else sum(counts)


def starts(counts: Counts, length: int) -> Iterator[tuple[int, int]]:
    """Yield the (start, stop) offsets for `length` counts: each part's events, or each append's parts."""
    start = 0
    for number in range(length):
        stop = start + (1 if counts is None else counts[number])
        yield start, stop
        start = stop


def are_counts(counts: object, *, length: int | None = None, whole: int | None = None) -> bool:
    """Return whether a received value is valid `Counts`, with `length` items and the sum `whole` if those are given."""
    return counts is None or (
        type(counts) is list
        and set(map(type, counts)) == _INTEGERS_ONLY
        and min(counts) >= 1
        and length in (None, len(counts))
        and whole in (None, sum(counts))
    )


# Short form: `pack_fields` in `fast/entries.pxi`.
def pack_events(events: Events) -> bytes:
    """Return the bytes of events."""
    return wire.ENCODER.encode(events)


# Short form: `EventCursor` in `fast/entries.pxi`.
def unpack_events(packed: bytes | memoryview) -> Events:
    """Return stored events, or raise `DamagedError`."""
    try:
        return _read(packed)
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        raise DamagedError(f"events cannot be read: {error}") from error


def unpack_types(packed: bytes | memoryview, count: int) -> list[str]:
    """Return the types of `count` stored events without decoding the later columns, or raise `DamagedError`."""
    try:
        unpacker = msgpack.Unpacker(max_buffer_size=max(1, len(packed)))
        unpacker.feed(packed)
        unpacker.read_array_header()
        unpacker.skip()
        types: list[str] = unpacker.unpack()
        is_valid = type(types) is list and len(types) == count and set(map(type, types)) == _STRINGS_ONLY
    except Exception as error:
        raise DamagedError(f"events cannot be read: {error}") from error
    if not is_valid:
        raise DamagedError(f"events do not have a column of {count} types")
    return types


def _read(packed: bytes | memoryview) -> Events:
    """Return events whose columns have the right types and lengths; raises `msgspec.MsgspecError` and `ValueError`."""
    ids, types, datas, metadatas = columns = astuple(_decode(packed))
    count = len(types)
    if (
        not 0 < count == len(datas)
        or len(ids) != count * ID_BYTES
        or (metadatas is not None and len(metadatas) != count)
    ):
        raise ValueError("they are not four columns of the same length")
    return _new_events(columns)


@native_fast_path(ID_BYTES, TYPE_BYTES_MAX, DATA_BYTES_MAX)
def check_events(packed: bytes, count: int) -> int:
    """Validate the `count` events that a client sent against every rule and limit, and return their number of tags.

    Raises `ProtocolError` for bytes that are not events, `InvalidArgumentError` or `TooLargeError` for events outside
    the rules.
    """
    events = unpack_columns(packed, count)
    for name in set(events.types):
        check_type_text(name)
    largest = max(map(len, events.datas)) if len(packed) > DATA_BYTES_MAX else 0
    if largest > DATA_BYTES_MAX:
        raise TooLargeError(f"an event's data of {largest} bytes is over the limit of {DATA_BYTES_MAX}")
    return sum([check_metadata(metadata) for metadata in events.metadatas or () if metadata is not None])


def unpack_columns(packed: bytes, count: int) -> Events:
    """Decode `count` received events, or raise `ProtocolError`. Only their shape is checked, not the limits."""
    try:
        events = _read(packed)
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        raise ProtocolError(f"an append's events cannot be read: {error}") from error
    if len(events.types) != count:
        raise ProtocolError(f"an append's events are {len(events.types)} and not {count}")
    return events


def _discard(*_: object) -> None:
    return None


def check_metadata(packed: bytes) -> int:
    """Return the number of tags in an event's metadata, or raise `InvalidArgumentError` or `TooLargeError`."""
    if len(packed) > METADATA_BYTES_MAX:
        raise TooLargeError(f"an event's metadata of {len(packed)} bytes is over the limit of {METADATA_BYTES_MAX}")
    try:
        # Arrays are discarded: only the top-level keys matter, and 1 MiB of empty arrays would decode to 60 MiB.
        metadata = wire.unpack(packed, list_hook=len, ext_hook=_discard)
    except Exception as error:
        raise InvalidArgumentError(f"an event's metadata cannot be read: {error}") from error
    if type(metadata) is not dict or not all(type(key) is str for key in metadata):
        raise InvalidArgumentError("an event's metadata is not a map with text keys")
    if TAGS_KEY not in metadata or not has_tags(packed):
        return 0
    tags = check_tags(tags_in(packed))
    if not tags or count_pairs(packed) != len(metadata):
        raise InvalidArgumentError("an event's tags are not a list of texts, or its metadata has a key twice")
    return len(tags)
