"""The uncompressed form of a block, the unit of compression in a backup file: whole log entries, concatenated."""

import re
from collections.abc import Iterable
from struct import Struct

from rewind_cluster.entry import HEADER_BYTES, Entry
from rewind_cluster.errors import DamagedError
from rewind_cluster.fast import native_fast_path
from rewind_cluster.records import RecordKind, iterate_body

_BODY_LENGTH = Struct(">36xI")  # An entry's header has the length of its body at byte 36.
_TOMBSTONE_TYPE = re.compile(rb"\$(?:deleted|truncated|erased)")


def split_entries(data: bytes) -> list[Entry]:
    """Return the entries in `data` with their checksums verified, or raise `DamagedError`."""
    entries = []
    start = 0
    while start < len(data):
        if len(data) - start < HEADER_BYTES:
            raise DamagedError("the last entry is shorter than a header")
        end = start + HEADER_BYTES + _BODY_LENGTH.unpack_from(data, start)[0]
        entries.append(Entry.decode(data[start:end]))
        start = end
    return entries


@native_fast_path()
def count_deletions(entries: Iterable[Entry]) -> int:
    """Return the number of `DELETION` records.

    Each follows a tombstone event in the same entry. So only entries that contain a tombstone's type are decoded.
    """
    likely = (entry for entry in entries if b"$" in entry.data and _TOMBSTONE_TYPE.search(entry.data))
    records = (record for entry in likely if entry.event_count for record in iterate_body(entry.body))
    return sum(record.kind == RecordKind.DELETION for record in records)
