"""The uncompressed form of a block: whole log entries, one after the other."""

from struct import Struct

from rewind_cluster.entry import HEADER_BYTES, Entry
from rewind_cluster.errors import DamagedError

_BODY_LENGTH = Struct(">36xI")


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
