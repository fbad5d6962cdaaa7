"""Events as JSON objects, for import, export and `rewind read`: the format, and what keeps its meaning through it.

    {"stream", "type", "data" or "data_base64", "time"?, "id"?, "metadata"?}

`data` is a JSON value, stored as its compact encoding in UTF-8. What is stored otherwise travels as `data_base64`, with
`data` beside it where it is JSON, for people and their tools: the bytes count, and the two must agree. So what was
exported is imported again to the same bytes. Nothing is stored that would mean something else than the line.

`time` is kept in the metadata, under `time`: as it was given where it has an offset, else in ISO with `Z`, since no
offset means UTC. An event without one is exported with the time at which it was appended. A missing `id` is derived
from stream, ordinal in the stream and content, so that the same line of the same file always has the same ID. `null` is
as good as absent, but for `data`.

A line `{"mark", "value"}` is no event, but a tracking mark.
"""

import base64
import binascii
import json
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import lru_cache
from hashlib import blake2b
from typing import Any
from uuid import UUID

import msgpack

from rewind.arguments import check_mark, check_marks, check_stream, check_type
from rewind.cli.json_values import compact, is_compact, is_same, load, load_typed
from rewind.errors import InvalidArgument
from rewind.events import Event, NewEvent
from rewind.packing import pack_metadata
from rewind_cluster.clock import microseconds
from rewind_cluster.columns import ID_BYTES
from rewind_cluster.names import DATA_BYTES_MAX, METADATA_BYTES_MAX

FIELDS = ("stream", "type", "data", "data_base64", "time", "id", "metadata")
PLACE_FIELDS = frozenset(("version", "timestamp", "position", "partition"))  # what `rewind read` prints has all of them
PRINTED_FIELDS = PLACE_FIELDS.union(FIELDS, ("data_text", "checkpoint"))
TIME = "time"
TIME_BYTES = 48  # of a time in packed metadata, its name included
UUID_VERSION_CUSTOM = 8  # RFC 9562: made by a rule of one's own
SECOND_US = 1_000_000
NAMES_CACHED_MAX = 4096  # a context's events come from few streams at a time, and within few seconds


@dataclass(frozen=True, slots=True)
class Line:
    """One line's event. `id` is None where the line has none, `version` unless `rewind read` or `tail` printed it."""

    stream: str
    type: str
    data: bytes
    id: UUID | None
    metadata: Mapping[str, Any] | None
    version: int | None = None

    def event(self, ordinal: int) -> NewEvent:
        """Return the event to append; `ordinal` is its place among its stream's lines, from 1."""
        given = self.id if self.id is not None else self._derived_id(ordinal)
        return NewEvent(self.type, self.data, given, self.metadata)

    def _derived_id(self, ordinal: int) -> UUID:
        metadata = pack_metadata(self.metadata) if self.metadata else None
        content = msgpack.packb((self.stream, ordinal, self.type, self.data, metadata))
        raw = bytearray(blake2b(content, digest_size=ID_BYTES).digest())
        raw[6] = raw[6] & 0x0F | UUID_VERSION_CUSTOM << 4
        raw[8] = raw[8] & 0x3F | 0x80
        return UUID(bytes=bytes(raw))


# ── in ──────────────────────────────────────────────────────────────────────────────────────────────────────────────


def parse_line(text: bytes) -> Line | dict[str, int]:
    """Return the event or the mark in one line, or raise a `RewindError` that says what is wrong with it."""
    fields = load_typed(text)
    if not isinstance(fields, dict):
        raise InvalidArgument("it is not a JSON object")
    fields = {name: value for name, value in fields.items() if value is not None or name == "data"}
    if fields.keys() - {"data"} == {"mark", "value"} and fields.get("data") is None:
        return check_marks({check_mark(fields["mark"]): fields["value"]})
    is_printed = fields.keys() >= PLACE_FIELDS
    _check_fields(fields, PRINTED_FIELDS if is_printed else frozenset(FIELDS))
    if is_printed and type(fields["version"]) is not int:
        raise InvalidArgument(f"its version {fields['version']!r} is not a number")
    return Line(
        check_stream(fields["stream"]),
        check_type(fields["type"]),
        _data(fields),
        _id(fields.get("id")),
        _metadata(fields, is_printed=is_printed),
        fields["version"] if is_printed else None,
    )


def _check_fields(fields: dict[str, Any], known: frozenset[str]) -> None:
    if "specversion" in fields and "stream" not in fields:
        raise InvalidArgument(
            "it is a CloudEvent, which names no stream: say what is to be the stream, here the subject, with "
            "`jq -c '{stream: .subject, type, data, data_base64, time, metadata: {source, id}}' FILE | rewind import -`"
        )
    if unknown := fields.keys() - known:
        raise InvalidArgument(
            f"it has the unknown field {min(unknown)!r}: an event has {', '.join(FIELDS)}; what else belongs to it "
            "goes into data or metadata"
        )
    for name in ("stream", "type"):
        if name not in fields:
            raise InvalidArgument(f"it has no {name!r}")


def _data(fields: dict[str, Any]) -> bytes:
    if "data_base64" in fields:
        data = _decoded(fields)
    elif "data" in fields:
        try:
            data = compact(fields["data"])
        except (ValueError, RecursionError) as error:
            raise InvalidArgument(f"its data cannot be encoded: {error}") from None
    else:
        raise InvalidArgument("it has neither 'data' nor 'data_base64'")
    if len(data) > DATA_BYTES_MAX:
        raise InvalidArgument(f"its data of {len(data)} bytes is over the limit of {DATA_BYTES_MAX}")
    return data


def _decoded(fields: dict[str, Any]) -> bytes:
    """Return the bytes that `data_base64` has, which what stands beside it must agree with."""
    try:
        data = base64.b64decode(fields["data_base64"], validate=True)
    except (binascii.Error, ValueError, TypeError) as error:
        raise InvalidArgument(f"its data_base64 cannot be decoded: {error}") from None
    for name in ("data", "data_text"):
        # A null is what tools make of a field that is not there, but also JSON's null, whose bytes would then say so.
        if fields.get(name) is not None and not _agrees(name, fields[name], data):
            raise InvalidArgument(
                f"its {name} and its data_base64 differ: if you have changed {name}, take data_base64 out"
                + (" and call it data" if name == "data_text" else "")
            )
    return data


def _agrees(name: str, shown: Any, data: bytes) -> bool:
    try:
        return is_same(load(data), shown) if name == "data" else data.decode() == shown
    except (InvalidArgument, UnicodeDecodeError, RecursionError):
        return False


def _id(given: object) -> UUID | None:
    if given is None:
        return None
    try:
        return UUID(given)  # type: ignore[arg-type] # anything but a text raises
    except (ValueError, TypeError, AttributeError):
        raise InvalidArgument(f"its id {given!r} is no UUID") from None


def _metadata(fields: dict[str, Any], *, is_printed: bool) -> dict[str, Any] | None:
    metadata = fields.get("metadata", {})
    if not isinstance(metadata, dict):
        raise InvalidArgument("its metadata is not a JSON object")
    if TIME in fields and not (is_printed and TIME in metadata):  # printed events have the time of their append, too
        if TIME in metadata:
            raise InvalidArgument("it has a time, and another in its metadata")
        metadata = {**metadata, TIME: time_text(fields[TIME])}
    if metadata:
        pack_metadata(metadata)
    return metadata or None


def time_text(given: object) -> str:
    """Return a time as it is kept: as given where it has an offset, else in ISO with `Z`. Raises `InvalidArgument`."""
    try:
        time = datetime.fromisoformat(given)  # type: ignore[arg-type] # anything but a text raises
    except (ValueError, TypeError):
        raise InvalidArgument(f"its time {given!r} is no ISO time such as 2024-05-01T12:00:00+02:00") from None
    assert isinstance(given, str)
    return given if time.tzinfo is not None else time.isoformat() + "Z"


def is_stored(new: NewEvent, event: Event) -> bool:
    """Return whether an event that was read is the one to import, apart from its ID.

    Times count where both have one: exports of version 0.1.0 have none, nor has what was copied from them.
    """
    if (new.type, new.data) != (event.type, event.data):
        return False
    wanted, metadata = dict(new.metadata or {}), event.metadata
    if TIME not in wanted or TIME not in metadata:
        wanted.pop(TIME, None)
        metadata.pop(TIME, None)
    return wanted == metadata and is_same(wanted, metadata)


# ── out ─────────────────────────────────────────────────────────────────────────────────────────────────────────────


def data_fields(data: bytes) -> dict[str, Any]:
    """Return `data` where it is JSON, and `data_base64` unless a compact encoding of that gives the same bytes."""
    if is_compact(data):
        return {"data": json.loads(data)}
    fields: dict[str, Any] = {}
    with suppress(InvalidArgument, ValueError, RecursionError):
        value = load(data)
        compact(value)
        fields["data"] = value
    return {**fields, "data_base64": base64.b64encode(data).decode()}


def export_line(event: Event) -> bytes:
    """Return an event as a line that imports to the same event, with its end."""
    data = b'"data":' + event.data if is_compact(event.data) else dump(data_fields(event.data))[1:-1]
    if event.packed_metadata is None:  # nearly all, and exports wait for this function
        time, metadata = _time_text(event.timestamp), b""
    else:
        time, metadata = _time_and_metadata(event, event.packed_metadata)
    number = event.packed_id.hex()
    given_id = f"{number[:8]}-{number[8:12]}-{number[12:16]}-{number[16:20]}-{number[20:]}".encode()
    names = (_name_text(event.stream), _name_text(event.type))
    return b'{"stream":%b,"type":%b,%b%b,"id":"%b"%b}\n' % (*names, data, time, given_id, metadata)


def _time_and_metadata(event: Event, packed: bytes) -> tuple[bytes, bytes]:
    metadata = event.metadata
    if _is_kept_time(metadata.get(TIME)):
        time = b',"time":' + dump(metadata.pop(TIME))
    elif TIME in metadata or len(packed) > METADATA_BYTES_MAX - TIME_BYTES:
        time = b""  # there is no place where an import could keep it
    else:
        time = _time_text(event.timestamp)
    return time, b',"metadata":' + dump(metadata) if metadata else b""


def _is_kept_time(value: object) -> bool:
    try:
        return value is not None and time_text(value) == value
    except InvalidArgument:
        return False


@lru_cache(NAMES_CACHED_MAX)
def _name_text(name: str) -> bytes:
    return dump(name)


def _time_text(timestamp: int) -> bytes:
    seconds, left_us = divmod(microseconds(timestamp), SECOND_US)
    return b',"time":"%b.%06dZ"' % (_second_text(seconds), left_us)


@lru_cache(NAMES_CACHED_MAX)
def _second_text(seconds: int) -> bytes:
    return datetime.fromtimestamp(seconds, UTC).strftime("%Y-%m-%dT%H:%M:%S").encode()


def dump(fields: object) -> bytes:
    """Return a line of JSON in UTF-8, without its end. What UTF-8 has no bytes for is escaped, as JSON has it."""
    return _dump(fields).encode("utf-8", "backslashreplace")


_dump = json.JSONEncoder(separators=(",", ":"), ensure_ascii=False).encode
