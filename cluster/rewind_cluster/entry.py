"""An entry: one record of a partition's Raft log, in the format that is both stored and sent.

    offset  size  field
         0     1  kind                1 noop, 2 membership, 3 records
         1     1  format              1
         2     2  reserved            0
         4     4  context             number of the context, 0 for none
         8     8  term
        16     8  index
        24     8  first position      of the entry's events in their context and partition, 0 for none
        32     4  event count
        36     4  body length         bytes
        40     8  timestamp           of the first event
        48    16  body digest         XXH3-128 of the body as it was first written
        64    16  previous digest     XXH3-128 of the previous entry's header, its first 80 bytes
        80     4  body checksum       the first 4 bytes of the XXH3-128 of the body as it is stored
        84     4  header checksum     CRC-32 of the 84 bytes before
        88        body

Integers are big-endian. The digest chain covers only headers, so a body could be rewritten without breaking it. The
header has its own checksum, so that a read of one record can verify exactly the bytes that it uses.

The digests detect corruption by disks, memory and networks, at the speed of a memory copy. They do not protect against
deliberate forgery: anyone who can write to a log is trusted.
"""

from enum import IntEnum
from struct import Struct
from typing import Any
from zlib import crc32

import msgspec
from xxhash import xxh3_128_digest as digest

from rewind_cluster.errors import DamagedError

HEADER = Struct(">BBHIQQQIIQ16s16s")
CHECKSUM = Struct(">I")
SEALED_BYTES = HEADER.size + CHECKSUM.size  # The header checksum covers this many bytes.
HEADER_BYTES = SEALED_BYTES + CHECKSUM.size
_CHECKED_HEADER = Struct(HEADER.format + "4sI")  # The header, followed by both checksums.
ENTRY_FORMAT = 1
DIGEST_BYTES = 16
NO_DIGEST = bytes(DIGEST_BYTES)  # The first entry's `previous_digest`.


class EntryKind(IntEnum):
    """The kind of an entry's body."""

    NOOP = 1  # A new leader's first entry.
    MEMBERSHIP = 2  # The Raft group's voters and learners from this entry on.
    RECORDS = 3  # Appends and other records; see `rewind_cluster.records`.


# For the hot path: in Python 3.11, looking up a member of an enum takes as long as a function call.
MEMBERSHIP, RECORDS = EntryKind.MEMBERSHIP, EntryKind.RECORDS


class Entry(msgspec.Struct, frozen=True):
    """One log entry. `data` is its complete encoding, and `digest` is the digest of its header."""

    kind: EntryKind
    context: int
    term: int
    index: int
    first_position: int
    event_count: int
    timestamp: int
    previous_digest: bytes
    digest: bytes
    data: bytes

    @property
    def body(self) -> memoryview:
        """The body's bytes, not copied."""
        return memoryview(self.data)[HEADER_BYTES:]

    @property
    def last_timestamp(self) -> int:
        """The timestamp of the last event, or the entry's own where it has none."""
        return self.timestamp + (self.event_count or 1) - 1

    @classmethod
    def build(
        cls,
        kind: EntryKind,
        *,
        term: int,
        index: int,
        timestamp: int,
        previous_digest: bytes,
        body: bytes = b"",
        context: int = 0,
        first_position: int = 0,
        event_count: int = 0,
    ) -> "Entry":
        """Return a new entry with its digests and checksums."""
        body_digest = digest(body)
        header = HEADER.pack(
            kind,
            ENTRY_FORMAT,
            0,
            context,
            term,
            index,
            first_position,
            event_count,
            len(body),
            timestamp,
            body_digest,
            previous_digest,
        )
        sealed = header + body_digest[: CHECKSUM.size]
        data = b"".join((sealed, CHECKSUM.pack(crc32(sealed)), body))
        return cls(
            kind, context, term, index, first_position, event_count, timestamp, previous_digest, digest(header), data
        )

    @classmethod
    def decode(cls, data: bytes) -> "Entry":
        """Return the entry in `data`, its checksums and its body's digest verified, or raise `DamagedError`."""
        (
            kind,
            entry_format,
            _,
            context,
            term,
            index,
            first_position,
            event_count,
            body_bytes,
            timestamp,
            body_digest,
            previous,
            body_checksum,
            _,
        ) = _unpack_header(data)
        body = memoryview(data)[HEADER_BYTES:]
        if len(body) != body_bytes:
            raise DamagedError(f"entry {index} has a body of {len(body)} bytes, its header says {body_bytes}")
        stored_digest = digest(body)
        if not stored_digest.startswith(body_checksum):
            raise DamagedError(f"the body of entry {index} fails its checksum")
        if stored_digest != body_digest:
            raise DamagedError(f"the body of entry {index} fails its digest")
        if entry_format != ENTRY_FORMAT or kind not in _KINDS:
            raise DamagedError(f"entry {index} has unknown kind {kind} or format {entry_format}; upgrade this node")
        own_digest = digest(data[: HEADER.size])
        return cls(
            _KINDS[kind], context, term, index, first_position, event_count, timestamp, previous, own_digest, data
        )


def read_position_and_timestamp(data: bytes | memoryview) -> tuple[int, int]:
    """Return position and timestamp of an entry, its header verified but not its body, or raise `DamagedError`."""
    fields = _unpack_header(data)
    return fields[6], fields[9]


def _unpack_header(data: bytes | memoryview) -> tuple[Any, ...]:
    if len(data) < HEADER_BYTES:
        raise DamagedError(f"an entry of {len(data)} bytes is shorter than its header")
    fields = _CHECKED_HEADER.unpack_from(data)
    if crc32(data[:SEALED_BYTES]) != fields[-1]:
        raise DamagedError("an entry's header fails its checksum")
    return fields


_KINDS = {int(kind): kind for kind in EntryKind}
