"""Names, limits and hash slots: the rules that every node and client must agree on.

Both sides validate: the client to report a mistake at once, the node because it trusts no frame. Each limit is given
with the reason for its size. A stream's name hashes to one of `SLOTS` slots, and each partition owns a range of slots.
"""

import re
import reprlib
from collections.abc import Mapping, Sequence
from functools import lru_cache
from zlib import crc32

from rewind_cluster.errors import InvalidArgumentError, TooLargeError
from rewind_cluster.fast import native_implementation

CONTEXT_NAME = re.compile(r"[A-Za-z0-9._-]{1,64}\Z")
CONTROL_CHARACTER = re.compile(r"[\x00-\x1f\x7f-\x9f]")
_UNPRINTABLE = re.compile(r"[\x00-\x1f\x7f-\x9f\u2028\u2029\ud800-\udfff]")  # also separators of lines, and surrogates
PARTITION_KEY = re.compile(r"\{([^}]+)\}")

STREAM_BYTES_MAX = 255  # With partition, context and version, a key stays well below LMDB's limit of 511 bytes.
TYPE_BYTES_MAX = 255
METADATA_BYTES_MAX = 64 * 1024
DATA_BYTES_MAX = 1024 * 1024  # Per event. Larger payloads belong in a blob store, with their address in the event.
# The nesting depth of metadata, and of data that is read as JSON; `{"a": [1]}` has depth 2. msgpack 1.0 packs up to 511
# levels, and Python's stack has room for this many beside the caller's frames. Events stored by 0.2.0 may be deeper.
NESTING_MAX = 500
APPEND_EVENTS_MAX = 4096  # Each event needs its own timestamp, and the clock's logical counter has 12 bits.
APPEND_BYTES_MAX = 8 * 1024 * 1024
MESSAGE_BYTES_MAX = 16 * 1024 * 1024  # One frame must hold the largest append and its headers.
PARTITIONS_MAX = 1024
CLIENT_ID_MAX = 64  # Characters. Each session's record in the log holds a client ID.
CLUSTER_ID_SHOWN_MAX = 64  # A message quotes this many characters of a foreign cluster ID. Ours have 32.
TYPES_MAX = 256  # Event types in one filter. The longest names then take 64 KiB, and a context rarely has more.
CONTEXTS_MAX = 10_000  # Every node keeps all contexts in memory, in its map.
LIMITED_CONTEXTS_MAX = 1000  # Every leader reports the size of each to every node, and each has its own metrics.
CONTEXT_NUMBER_MAX = (1 << 32) - 1  # Entries and keys store 32 bits. A deleted context's number is never reused.
MARKS_MAX = 4096  # Per context and partition. Each replica keeps all marks in memory, and one reply lists them.
APPEND_MARKS_MAX = 256  # An append sets one mark for each source that its events are derived from.
MARK_VALUE_MAX = (1 << 63) - 1  # A mark fits any database's signed 64-bit integer.
SHOWN_CHARACTERS_MAX = 100  # An error quotes this much of a value: enough to recognise it in a line or two.

SLOTS = 1 << 16
NO_STREAM = 0  # The version of a stream that has no events.
CONTROL = 0  # The metadata partition, which holds no events.
DEFAULT_CONTEXT = "default"

_SHORT = reprlib.Repr()
_SHORT.maxlevel = 2
_SHORT.maxstring = _SHORT.maxother = SHOWN_CHARACTERS_MAX


def shown(value: object) -> str:
    """Return `repr(value)` for an error text: one printable line of at most `SHOWN_CHARACTERS_MAX`. Never raises."""
    try:
        text = _SHORT.repr(value)
    except Exception:  # noqa: BLE001 - a number with too many digits to print, or a broken class
        text = f"<{type(value).__name__}>"
    if not text.isprintable():
        text = repr(text)[1:-1]
    return text if len(text) <= SHOWN_CHARACTERS_MAX else f"{text[: SHOWN_CHARACTERS_MAX - 3]}..."


def is_printable(text: str) -> bool:
    """Return whether a text is one line of Unicode. `str.isprintable` would refuse what only a newer Python knows."""
    return not _UNPRINTABLE.search(text)


def check_identifier(what: str, name: object) -> str:
    """Return `name` as a plain `str` if it may name a context or a group, else raise `InvalidArgumentError`."""
    if not isinstance(name, str) or not CONTEXT_NAME.match(name):
        raise InvalidArgumentError(f"{what} {shown(name)} is not 1 to 64 characters of A-Z a-z 0-9 . _ -")
    return str.__str__(name)


def check_context_name(name: object) -> str:
    """Return `name` if it may name a context, else raise `InvalidArgumentError`."""
    return check_identifier("context name", name)


def check_stream_name(name: object) -> str:
    """Return `name` if it may name a stream, else raise `InvalidArgumentError`."""
    return _check_text("stream name", name, STREAM_BYTES_MAX)


def check_tag(tag: object) -> str:
    """Return `tag` if an event may have it, else raise `InvalidArgumentError`."""
    return _check_text("tag", tag, STREAM_BYTES_MAX)


def check_mark_name(name: object) -> str:
    """Return `name` if it may name a mark, else raise `InvalidArgumentError`."""
    return _check_text("mark name", name, STREAM_BYTES_MAX)


def check_marks(marks: object) -> dict[str, int]:
    """Return a copy of the marks that an append sets, or raise `InvalidArgumentError`."""
    if not isinstance(marks, Mapping):
        raise InvalidArgumentError(f"marks is of type {type(marks).__name__}, not a mapping of names to numbers")
    if len(marks) > APPEND_MARKS_MAX:
        raise TooLargeError(f"an append with {len(marks)} marks is over the limit of {APPEND_MARKS_MAX}")
    for name, value in marks.items():
        check_mark_name(name)
        if type(value) is not int or not 1 <= value <= MARK_VALUE_MAX:
            raise InvalidArgumentError(f"the value of mark {name!r} is not a whole number from 1 to {MARK_VALUE_MAX}")
    return {str.__str__(name): value for name, value in marks.items()}


@native_implementation(STREAM_BYTES_MAX)
def are_plain_names(names: Sequence[str]) -> bool:
    """Return whether all are valid stream names without a partition key. False is inconclusive."""
    joined = "".join(names)
    return (
        joined.isascii()
        and joined.isprintable()
        and "{" not in joined
        and 0 < min(map(len, names)) <= max(map(len, names)) <= STREAM_BYTES_MAX
    )


def check_type_name(name: object) -> str:
    """Return `name` if it may name a type of event, else raise `InvalidArgumentError`."""
    return check_type_text(name) if type(name) is str else _check_text("event type", name, TYPE_BYTES_MAX)


@lru_cache(maxsize=4096)  # An application has few event types, and sends them all the time.
def check_type_text(name: str) -> str:
    """Like `check_type_name`, but cached, for a value that is known to be a `str`."""
    return _check_text("event type", name, TYPE_BYTES_MAX)


# Short form: `is_plain` in `fast/names.pxi`.
def _check_text(what: str, text: object, bytes_max: int) -> str:
    if type(text) is str and text.isascii() and text.isprintable() and 0 < len(text) <= bytes_max:
        return text  # The fast path: nearly all names are printable ASCII.
    if not isinstance(text, str) or not text:
        # The value is untrusted, and may be too deep or too long to show.
        found = "empty" if isinstance(text, str) else f"of type {type(text).__name__}"
        raise InvalidArgumentError(f"{what} is {found}, not a text of 1 to {bytes_max} bytes")
    text = str.__str__(text)  # Make a plain copy, because a subclass may override encoding, hashing or comparison.
    try:
        size = len(text.encode())
    except UnicodeEncodeError:
        raise InvalidArgumentError(f"{what} {shown(text)} cannot be encoded as UTF-8") from None
    if size > bytes_max:
        raise TooLargeError(f"{what} of {size} bytes is over the limit of {bytes_max}")
    if CONTROL_CHARACTER.search(text):
        raise InvalidArgumentError(f"{what} {shown(text)} contains a control character")
    return text


def checksums_of(names: Sequence[str]) -> list[int]:
    """Return the CRC-32 of each name."""
    return list(map(crc32, map(str.encode, names)))


@native_implementation(SLOTS)
def are_in_slots(checksums: Sequence[int], start: int, stop: int) -> bool:
    """Return whether all streams, given as the checksums of names without keys, have `start <= slot < stop`."""
    slots = [checksum % SLOTS for checksum in checksums]
    return start <= min(slots) and max(slots) < stop


def partition_key(name: str) -> str | None:
    """Return the `{key}` in a stream's name, without its braces. Streams with the same key share a partition."""
    return found[1] if (found := PARTITION_KEY.search(name)) else None


def slot(stream: str) -> int:
    """Return the slot of a stream, 0 to 65,535: the low 16 bits of the CRC-32 of its partition key, or its name."""
    if "{" in stream:
        stream = partition_key(stream) or stream
    return crc32(stream.encode()) & 0xFFFF
