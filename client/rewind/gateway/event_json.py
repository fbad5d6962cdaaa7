"""The JSON of events, marks and append results, as the gateway and `rewind group push` send them.

An event's data is copied and not parsed, so its numbers and escapes keep their spelling. Only the white space between
tokens is dropped, which also keeps each event on one line.
"""

from base64 import b64encode
from typing import Any

import msgspec

from rewind.cli.lines import json_metadata, name_text, time_field
from rewind.events import TOMBSTONE_TYPES, AppendResult, Event

SAFE_INTEGER_MAX = 2**53 - 1  # JavaScript rounds larger numbers.
LINE_SEPARATORS = "\x85\u2028\u2029"  # JSON allows these in strings, but some HTTP libraries end a line at them.

encode = msgspec.json.Encoder().encode


def event_json(event: Event, *, base64: bool) -> bytes:
    """Return an event as a JSON object. `base64`: give the exact bytes of its data even if they are JSON."""
    stream, version, kind, data, timestamp, position, partition, packed_id, packed_metadata = event
    digits = packed_id.hex().encode()
    return (
        b'{"stream":%b,"version":%d,"type":%b,%b,"id":"%b-%b-%b-%b-%b",%b%b,"timestamp":"%d","position":%d,'
        b'"partition":%d%b}'
    ) % (
        name_text(stream), version, name_text(kind), _data_field(data, base64=base64),
        digits[:8], digits[8:12], digits[12:16], digits[16:20], digits[20:],
        b'"metadata":{}' if packed_metadata is None else _metadata_fields(event, packed_metadata),
        time_field(timestamp), timestamp, position, partition,
        b',"is_tombstone":true' if kind in TOMBSTONE_TYPES else b"",
    )  # fmt: skip


def _data_field(data: bytes, *, base64: bool) -> bytes:
    if not base64:
        try:
            data.decode()  # msgspec does not check that the strings which it copies are UTF-8.
            return b'"data":' + msgspec.json.format(data, indent=-1)
        except (ValueError, RecursionError):
            pass
    return b'"data_base64":"%b"' % b64encode(data)


def _metadata_fields(event: Event, packed: bytes) -> bytes:
    metadata = json_metadata(packed)
    if metadata is None:  # Nodes store any msgpack, although this client sends only what JSON can hold.
        return b'"metadata":{},"metadata_base64":"%b"' % b64encode(packed)
    return b'"metadata":' + encode(metadata) + (b',"erased":true' if event.erased else b"")


def on_one_line(text: bytes) -> bytes:
    """Return compact JSON with escapes for the line separators of Unicode."""
    for separator in LINE_SEPARATORS:
        text = text.replace(separator.encode(), b"\\u%04x" % ord(separator))
    return text


def mark_json(value: int) -> int | str:
    """Return the value of a mark: a number, or text if JavaScript would round it."""
    return value if value <= SAFE_INTEGER_MAX else str(value)


def result_fields(result: AppendResult | None) -> dict[str, Any]:
    """Return the fields of an append's result. None is the result of deleting from a stream that does not exist."""
    if result is None:
        return {"version": 0}
    return {
        "version": result.version,
        "position": result.position,
        "partition": result.partition,
        "timestamp": str(result.timestamp),  # It has 63 bits, which a number in JavaScript cannot hold.
        "token": result.token,
    }
