"""Entries in pieces, none larger than a page of the database.

A value that does not fit one page takes pages that are neighbours. After a large deletion LMDB looks for free ones all
along its list, which takes a hundred milliseconds and more for each value. So a large entry is cut up: its first
`PIECE_BYTES` stand in the log's table, where a whole entry would, the rest under keys of their own in table `pieces`.
The log's table thus has one row an entry in either form, and most entries are small enough to stay whole.

The number of pieces follows from the entry's size alone. Where pages are larger than 4 KiB, as on some Arm kernels,
the first pieces fill a page each and the last ones are empty: values of 4 KiB would leave half of such a page unused.

The entry's own digest proves that its pieces are there, its own, and in order. Each ends with its key all the same: so
a key that was damaged on its page is told from the sound ones that it hides.
"""

from collections.abc import Iterator
from struct import Struct

from rewind_cluster.entry import HEADER, HEADER_BYTES, Entry
from rewind_node.storage.damaged_keys import delete_strays
from rewind_node.storage.layout import PIECES, partition_range
from rewind_node.storage.log_end import index_of
from rewind_node.storage.tables import Pair, Tables, TablesReader

PIECE_BYTES = 4080  # what LMDB can put into one page of its own: 4,096 bytes and a head of 16
KEY = Struct(">HQH")  # partition, index, number of the piece; the log's table has the one before 0
REST_BYTES = PIECE_BYTES - KEY.size  # of an entry for each further piece
_BODY_BYTES_FIELD = 8  # of an entry's header


def further_pieces(partition: int, entry: Entry, page_value_bytes: int) -> Iterator[Pair]:
    """Yield what table `pieces` holds of an entry: nothing, if it is small."""
    rest = memoryview(entry.data)[PIECE_BYTES:]
    size = max(PIECE_BYTES, page_value_bytes) - KEY.size
    for number in range(-(-len(rest) // REST_BYTES)):
        key = KEY.pack(partition, entry.index, number)
        yield key, b"".join((rest[number * size : (number + 1) * size], key))


def size_of(stored: bytes) -> int:
    """Return how many bytes an entry has of which the log's table holds these."""
    if len(stored) != PIECE_BYTES or index_of(stored) is None:
        return len(stored)
    body_bytes: int = HEADER.unpack_from(stored)[_BODY_BYTES_FIELD]
    return max(PIECE_BYTES, HEADER_BYTES + body_bytes)


def whole(reader: TablesReader, partition: int, index: int, stored: bytes) -> bytes:
    """Return the bytes of an entry, of which the log's table holds these. What is missing shows when it is decoded."""
    rest_bytes = size_of(stored) - len(stored)
    if not rest_bytes:
        return stored
    pieces = reader.values(PIECES, KEY.pack(partition, index, 0), -(-rest_bytes // REST_BYTES))
    return b"".join([stored, *[piece[: -KEY.size] for piece in pieces]])


def delete_pieces(engine: Tables, partition: int, index: int) -> None:
    """Delete the pieces of one entry, and what a damaged key has put out of order among them."""
    start, stop = _range(partition, index)
    while engine.delete_range(PIECES, start, stop) or delete_strays(engine, PIECES, start, is_piece):
        pass


def delete_pieces_from(engine: Tables, partition: int, index: int) -> None:
    """Delete the pieces of an entry and of all behind it."""
    engine.delete_range(PIECES, KEY.pack(partition, index, 0), partition_range(partition)[1])


def is_piece(key: bytes, value: bytes) -> bool:
    """Return whether a row of table `pieces` stands under the key that it was written under."""
    return value.endswith(key)


def _range(partition: int, index: int) -> tuple[bytes, bytes]:
    return KEY.pack(partition, index, 0), KEY.pack(partition, index + 1, 0)
