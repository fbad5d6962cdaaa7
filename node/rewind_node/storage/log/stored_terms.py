"""The stored terms of a log, which spare a start the search for the first index of each.

They are only a hint: repairs and older versions change a log without them, so `RaftLog` verifies them by the digest.
Corrupt rows therefore count as none, and a write that meets a corrupt page is left out.

The rows are `terms:P:N` in table `node`, with N from 000000 on. Each fits a page, and a new term changes only the last
ones. Joined, their values are:

    for each term: term 8, first index 8
    the digest of the entry before the last term's first 16
    CRC-32 of all that 4

They change in the commit that adds or removes a term's first entry. If the digest fits at a start, only later terms are
searched. Otherwise the whole log is searched once, and the rows are rewritten.
"""

from collections.abc import Sequence
from contextlib import suppress
from itertools import starmap
from struct import Struct
from zlib import crc32

from rewind_cluster.entry import CHECKSUM, NO_DIGEST
from rewind_cluster.errors import DamagedError
from rewind_node.storage.base import layout
from rewind_node.storage.base.tables import ReadAhead, Tables

TERM = Struct(">QQ")
ROW_BYTES = 250 * TERM.size  # With its checksum, this fits a page.
TRAILER_BYTES = len(NO_DIGEST) + CHECKSUM.size


class StoredTerms:
    """The rows with one log's terms."""

    def __init__(self, engine: Tables, partition: int) -> None:
        self._engine = engine
        self._prefix = b"terms:%d:" % partition
        self._rows: dict[bytes, bytes] = {}
        with suppress(DamagedError):
            self._rows.update(ReadAhead(engine, layout.NODE).scan(self._prefix, layout.prefix_end(self._prefix)))

    def read(self) -> tuple[list[tuple[int, int]], bytes]:
        """Return each term with its first index, and the digest before the last of these. There may be no terms."""
        with suppress(DamagedError):
            data = b"".join(layout.unseal(layout.NODE, *row) for row in self._rows.items())
            terms, checked = data[:-TRAILER_BYTES], data[: -CHECKSUM.size]
            if data == checked + CHECKSUM.pack(crc32(checked)) and not len(terms) % TERM.size:
                return list(TERM.iter_unpack(terms)), checked[len(terms) :]
        return [], NO_DIGEST

    def write(self, starts: Sequence[tuple[int, int]], digest: bytes) -> None:
        """Store what `read` will return. Without terms, it deletes the rows."""
        data = b"".join(starmap(TERM.pack, starts)) + digest
        data += CHECKSUM.pack(crc32(data))
        rows = {}
        for number, start in enumerate(range(0, len(data) if starts else 0, ROW_BYTES)):
            key = b"%s%06d" % (self._prefix, number)
            rows[key] = layout.seal(key, data[start : start + ROW_BYTES])
        with suppress(DamagedError):
            if surplus := sorted(self._rows.keys() - rows.keys()):
                self._engine.delete(layout.NODE, surplus)
            if changed := [(key, value) for key, value in rows.items() if self._rows.get(key) != value]:
                self._engine.put(layout.NODE, changed)
            self._rows = rows
