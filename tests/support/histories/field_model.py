"""A reference model of the erasure of fields. It works on parsed values, and shares no code with the product."""

import json
from collections.abc import Collection
from typing import Any

import msgpack

from histories.tag_model import tags_of


def value_without(value: Any, paths: Collection[str]) -> Any:
    """Return a parsed value without some paths. An object is a dictionary, or a tuple of pairs if keys may repeat."""
    if isinstance(value, list):
        return [value_without(item, paths) for item in value]
    if isinstance(value, dict):
        return dict(value_without(tuple(value.items()), paths))
    if type(value) is tuple:
        return tuple((key, value_without(item, _below(key, paths))) for key, item in value if key not in paths)
    return value


def _below(key: str, paths: Collection[str]) -> list[str]:
    return [path[len(key) + 1 :] for path in paths if path.startswith(f"{key}.")]


def data_without(data: bytes, fields: Collection[str]) -> bytes:
    """Return compact JSON without some fields."""
    paths = [field for field in fields if not field.startswith("$")]
    if not data or not paths:
        return data
    return json.dumps(value_without(json.loads(data), paths), separators=(",", ":")).encode()


def metadata_without(packed: bytes | None, fields: Collection[str]) -> bytes | None:
    """Return metadata, packed as the library does it, without some fields."""
    if packed is None:
        return None
    tags, pairs = tags_of(packed), msgpack.unpackb(packed)
    pairs.pop("$tags" if tags else None, None)
    kept = value_without(pairs, _below("$metadata", fields))
    kept_tags = [tag for tag in tags if ":" not in tag or tag.split(":")[0] not in _below("$tags", fields)]
    if (kept, kept_tags) == (pairs, list(tags)):
        return packed
    if not kept_tags:
        return msgpack.packb(kept) if kept else None
    rest = b"".join(msgpack.packb(each) for pair in kept.items() for each in pair)
    return b"\xde" + (1 + len(kept)).to_bytes(2) + b"\xd9\x05$tags" + msgpack.packb(kept_tags) + rest
