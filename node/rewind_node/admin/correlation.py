"""Correlation IDs in packed metadata. An ID is a text, or a whole number, which counts as its digits, as in SQL."""

import re
from collections.abc import Callable
from typing import Any

import msgpack

from rewind_cluster import wire
from rewind_cluster.causes import CORRELATION_KEY

ID_LENGTH_MAX = 1000  # A longer ID would not fit into a URL and a lookup.
_NUMBER = re.compile(r"-?\d{1,20}", re.ASCII)
_LONG_TEXT_HEADERS = {0xD9: 1, 0xDA: 2, 0xDB: 4}  # msgpack's codes for a text, with the bytes of its length


def metadata_of(packed: bytes | None) -> dict[Any, Any]:
    """Return decoded metadata, or none if Python cannot hold it: nodes store any msgpack map."""
    try:
        return dict(wire.unpack(packed, strict_map_key=False)) if packed else {}
    except ValueError, TypeError:
        return {}


def correlation_in(metadata: dict[Any, Any]) -> str | None:
    """Return the correlation ID in decoded metadata, if it has one that can be searched for."""
    value = metadata.get(CORRELATION_KEY)
    return str(value) if type(value) in (str, int) and 0 < len(str(value)) <= ID_LENGTH_MAX else None


def correlation_filter(text: str) -> Callable[[bytes | bytearray], bool]:
    """Return a test that any bytes pass which contain metadata with this ID, so that a search decodes little else."""
    raw = text.encode()
    values = {msgpack.packb(text)}
    values.update(
        bytes([code]) + len(raw).to_bytes(size) + raw
        for code, size in _LONG_TEXT_HEADERS.items()
        if len(raw) < 256**size
    )
    if _NUMBER.fullmatch(text) and -(2**63) <= int(text) <= wire.UINT_MAX:
        values.add(msgpack.packb(int(text)))
    pairs = [CORRELATION_KEY.encode() + value for value in values]
    return lambda packed: any(map(packed.__contains__, pairs))
