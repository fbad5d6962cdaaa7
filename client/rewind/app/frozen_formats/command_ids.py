"""Command IDs, which are stored in the IDs of a command's events. This format must never change.

    bytes 0-11   the key: 90 bits of SHA-256 over the stream and the command ID, marked as a UUID of version 8
    bytes 12-13  the event's index in the append
    bytes 14-15  the number of events in the append

So any one event gives the versions of all others, even if those are erased.
"""

import hashlib
import struct
from uuid import UUID

from rewind.errors import InvalidArgument, TooLarge
from rewind.events import Event
from rewind_cluster.names import shown

CommandId = str | UUID | None

KEY_BYTES = 12
_COUNT_MAX = 0xFFFF
_UUID_VERSION = 8
_NIL = str(UUID(int=0))
_INDEX_AND_COUNT = struct.Struct(">HH")


def key_of(command_id: object, *scope: str) -> bytes | None:
    """Return the key of a command ID within a scope, or None without an ID."""
    if command_id is None:
        return None
    if not isinstance(command_id, str | UUID) or not command_id:
        raise InvalidArgument(f"id {shown(command_id)} is not a command ID: give a UUID, or a text that is not empty")
    if str(command_id) == _NIL:
        raise InvalidArgument("id is the nil UUID, which all erased events have: use the cause's stream and version")
    text = "".join(f"{len(part)}:{part}" for part in (*scope, str(command_id)))
    key = bytearray(hashlib.sha256(text.encode(errors="surrogatepass")).digest()[:KEY_BYTES])
    key[6] = _UUID_VERSION << 4 | key[6] & 0x0F
    key[8] = 0x80 | key[8] & 0x3F  # the variant of RFC 9562
    return bytes(key)


def event_ids(key: bytes | None, count: int) -> list[UUID | None]:
    """Return the IDs of a command's events. Without a key, the client draws random ones."""
    if count > _COUNT_MAX:
        raise TooLarge(f"a decision has {count} events, which is far over the limit; nothing was written")
    return [UUID(bytes=key + _INDEX_AND_COUNT.pack(index, count)) if key else None for index in range(count)]


def key_in(event: Event) -> bytes | None:
    """Return the key of the command that wrote an event, if it may have one."""
    return event.packed_id[:KEY_BYTES] if event.packed_id[6] >> 4 == _UUID_VERSION else None


def versions_of_command(event: Event) -> range:
    """Return the versions of all events of the command that wrote this one."""
    index, count = _INDEX_AND_COUNT.unpack_from(event.packed_id, KEY_BYTES)
    return range(event.version - index, event.version - index + count)
