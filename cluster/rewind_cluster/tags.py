"""Tags: the labels by which queries find events, and their place in an event's packed metadata.

Tags are the first pair of the metadata, under the key `$tags`. The map's header and that key use longer forms of
msgpack than a packer would choose: `de`, a two-byte count of pairs, `d9 05`, `$tags`. So an event's bytes alone decide
whether it has tags, and an ordinary key `$tags` stays ordinary. Otherwise stored events with such a key would have tags
that the index lacks.
"""

from collections.abc import Sequence

import msgpack
import msgspec

from rewind_cluster.errors import InvalidArgumentError, TooLargeError
from rewind_cluster.fast import native_fast_path
from rewind_cluster.names import check_tag

EVENT_TAGS_MAX = 32
APPEND_TAGS_MAX = 16_384  # Indexing so many takes a replica some milliseconds.

TAGS_KEY = "$tags"
PACKED_TAGS_KEY = b"\xd9\x05$tags"
_MAP_16 = b"\xde"
_KEY_AT = 3
_LIST_AT = _KEY_AT + len(PACKED_TAGS_KEY)
_ONLY_TAGS = _MAP_16 + b"\x00\x01" + PACKED_TAGS_KEY
EMPTY_MAP = b"\x80"

Tags = tuple[str, ...]

_decode_list = msgspec.msgpack.Decoder(Tags).decode


# Short form: `open_tags` in `fast/tags.pxi`.
def has_tags(metadata: bytes | None) -> bool:
    """Return whether packed metadata begins in the form that holds tags."""
    return metadata is not None and metadata.startswith(PACKED_TAGS_KEY, _KEY_AT) and metadata.startswith(_MAP_16)


@native_fast_path()
def tags_in(metadata: bytes | None) -> Tags:
    """Return the tags in packed metadata. A malformed list, which only nodes before 0.4.0 would store, has none."""
    if metadata is None:
        return ()
    try:
        if metadata.startswith(_ONLY_TAGS):
            return _decode_list(metadata[_LIST_AT:])
        return _decode_list(metadata[_LIST_AT : _end_of_list(metadata)]) if has_tags(metadata) else ()
    except ValueError, msgspec.MsgspecError, msgpack.UnpackException:
        return ()


def split_tags(metadata: bytes | None) -> tuple[Tags, bytes | None]:
    """Return the tags in packed metadata, and the packed metadata without them, None if that is empty."""
    if metadata is None or not (tags := tags_in(metadata)):
        return (), metadata
    if others := count_pairs(metadata) - 1:
        return tags, msgpack.Packer().pack_map_header(others) + metadata[_end_of_list(metadata) :]
    return tags, None


def join_tags(tags: Sequence[str], metadata: bytes) -> bytes:
    """Return packed metadata with tags added. It must not have the key `$tags`."""
    if not tags:
        return metadata
    if metadata == EMPTY_MAP:
        return _ONLY_TAGS + msgspec.msgpack.encode(tags)
    unpacker = _unpacker(metadata)
    pairs: int = unpacker.read_map_header() + 1
    return _MAP_16 + pairs.to_bytes(2) + PACKED_TAGS_KEY + msgspec.msgpack.encode(tags) + metadata[unpacker.tell() :]


def count_pairs(tagged_metadata: bytes) -> int:
    """Return the number of pairs in packed metadata that has tags, including theirs."""
    return int.from_bytes(tagged_metadata[1:_KEY_AT])


def check_tags(tags: object) -> Tags:
    """Return the tags of one event, or raise `InvalidArgumentError` or `TooLargeError`."""
    if not isinstance(tags, (tuple, list)):
        raise InvalidArgumentError(f'tags is of type {type(tags).__name__}, not a list like ["course:7"]')
    if len(tags) > EVENT_TAGS_MAX:
        raise TooLargeError(f"an event's tags are over the limit of {EVENT_TAGS_MAX}")
    return tuple(map(check_tag, tags))


def _end_of_list(metadata: bytes) -> int:
    unpacker = _unpacker(metadata[_LIST_AT:])
    unpacker.skip()
    return _LIST_AT + int(unpacker.tell())


def _unpacker(packed: bytes) -> msgpack.Unpacker:
    unpacker = msgpack.Unpacker(max_buffer_size=len(packed))
    unpacker.feed(packed)
    return unpacker
