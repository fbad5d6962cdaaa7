"""Stored metadata and tags as JSON. Nodes store any msgpack, so it is converted only if that loses nothing."""

from typing import Any

import msgpack
import msgspec

from rewind.arguments import check_tags
from rewind.errors import RewindError
from rewind.events import IMPORT_TIME_KEY
from rewind.formats.json_values import unique_keys
from rewind.packing import pack_metadata
from rewind_cluster.names import METADATA_BYTES_MAX
from rewind_cluster.tags import join_tags

TIME = IMPORT_TIME_KEY
TIME_BYTES = 48  # the size of a time in packed metadata, with its key
SMALL_MAP = 0x80  # msgpack's "fixmap" header; the number of pairs, up to 15, is added to it

_decode_flat = msgspec.msgpack.Decoder(dict[str, str | int | bool | None]).decode


def json_metadata(packed: bytes | None) -> dict[str, Any] | None:
    """Return stored metadata if an import would take it as JSON, else None.

    Nodes store more than this client sends: bytes, NaN, extension types, repeated keys, and deeper nesting.
    """
    if packed is None:
        return {}
    if flat := flat_metadata(packed):
        return flat
    try:
        metadata: dict[str, Any] = msgpack.unpackb(packed, object_pairs_hook=unique_keys)
        pack_metadata(metadata)
    except ValueError, TypeError, RewindError:
        return None
    return metadata


def flat_metadata(packed: bytes) -> dict[str, Any] | None:
    """Return metadata of the usual kind, which needs no further checks: a small map without floats or nesting."""
    try:
        metadata = _decode_flat(packed)
    except ValueError:
        return None
    return metadata if packed[0] == SMALL_MAP + len(metadata) else None  # With fewer keys, one came twice.


def has_room_for_time(metadata: dict[str, Any], tags: tuple[str, ...]) -> bool:
    """Return whether an import could add a time to this metadata."""
    return TIME not in metadata and len(join_tags(tags, msgpack.packb(metadata))) <= METADATA_BYTES_MAX - TIME_BYTES


def json_tags(value: object) -> tuple[str, ...]:
    """Return the tags in a JSON value, none for null. Raises `InvalidArgument` or `TooLarge`."""
    return () if value is None else check_tags(value)
