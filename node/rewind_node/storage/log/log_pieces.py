"""Large entries, split into pieces that each fit one database page.

A value larger than a page needs contiguous pages. After a large deletion LMDB searches its whole free list for them,
which takes 100 ms or more per value. So a large entry is split: its first `PIECE_BYTES` go into the log's table, like a
whole entry, and the rest into table `pieces`. The log's table thus always has one row per entry, and most entries are
small enough to stay whole.

An entry always has as many pieces as it would need with pages of 4 KiB, so a reader can compute their number from the
entry's size alone. Some Arm kernels have larger pages, which values of 4 KiB would leave half unused. There each piece
takes a whole page of the entry's bytes until they run out, and the remaining pieces are empty.

The entry's digest proves that its pieces are complete, belong to it, and are in order. It does not cover their keys,
and one corrupt key can misdirect LMDB's binary search, which then misses valid rows too (see `damaged_keys`). So each
piece's value ends with a copy of its key: a row whose key differs from that copy is the corrupt one.

Three values can still exceed a page: a session's results for some hundred appends, a consumer group with many parked
events, and the free list after the deletion of a format 3 entry of over 2 MB.
"""

from collections.abc import Iterable, Iterator
from contextlib import suppress
from struct import Struct

from rewind_cluster.entry import HEADER, HEADER_BYTES, Entry
from rewind_cluster.errors import DamagedError
from rewind_node.storage.base.compression import is_compressed
from rewind_node.storage.base.damaged_keys import delete_out_of_order, restore_keys
from rewind_node.storage.base.layout import PIECES, U64, log_table, partition_range
from rewind_node.storage.base.tables import Pair, Tables, TablesReader
from rewind_node.storage.log.log_end import index_of

PIECE_BYTES = 4080  # The largest value in one LMDB overflow page: 4,096 bytes minus a 16-byte header.
KEY = Struct(">HQH")  # Partition, index, piece number. Piece 0 follows the part in the log's table.
REST_BYTES = PIECE_BYTES - KEY.size  # The bytes of the entry in each further piece.
SAMPLED_PIECES = 8  # About so many pieces stand for a large entry when its compressed size is estimated.
PIECES_FILL = (
    0.8  # Partitions share table `pieces`, so it is not appended to, and its pages are less full than a log's.
)
_BODY_BYTES_FIELD = 8  # The position of the body length among the fields of an entry's header.


def further_pieces(partition: int, entry: Entry, page_value_bytes: int) -> Iterator[Pair]:
    """Yield an entry's rows for table `pieces`; a small entry has none."""
    rest = memoryview(entry.data)[PIECE_BYTES:]
    size = max(PIECE_BYTES, page_value_bytes) - KEY.size
    for number in range(-(-len(rest) // REST_BYTES)):
        key = KEY.pack(partition, entry.index, number)
        yield key, b"".join((rest[number * size : (number + 1) * size], key))


def pieces_to_write(engine: Tables, partition: int, entry: Entry) -> list[Pair]:
    """Return `further_pieces` in the order that fills pages best.

    Compressed pieces share pages, often by twos. When a row does not fit at a page's end, LMDB moves the one before it
    to the new page too, which would leave each alone. So neighbours are swapped: 85 % of a page is used, and not 45.
    """
    pieces = list(further_pieces(partition, entry, engine.page_value_bytes))
    if engine.compression.is_active:
        pieces[:-1:2], pieces[1::2] = pieces[1::2], pieces[:-1:2]
    return pieces


def size_of(stored: bytes) -> int:
    """Return the full size of an entry, given its row in the log's table.

    Only a row of exactly `PIECE_BYTES` can have further pieces. Its header then gives the size, unless it is corrupt.
    """
    if len(stored) != PIECE_BYTES or index_of(stored) is None:
        return len(stored)
    body_bytes: int = HEADER.unpack_from(stored)[_BODY_BYTES_FIELD]
    return max(PIECE_BYTES, HEADER_BYTES + body_bytes)


def reassemble(reader: TablesReader, partition: int, index: int, stored: bytes) -> bytes:
    """Reassemble an entry from its row in the log's table. Missing pieces are detected when it is decoded."""
    rest_bytes = size_of(stored) - len(stored)
    if not rest_bytes:
        return stored
    pieces = reader.values(PIECES, KEY.pack(partition, index, 0), -(-rest_bytes // REST_BYTES))
    return b"".join([stored, *[piece[: -KEY.size] for piece in pieces]])


def pieces_of(partition: int, index: int, start: int, stop: int, page_value_bytes: int) -> tuple[bytes, int, int]:
    """Return the first key and the number of the further pieces that a slice of an entry needs, and its start there."""
    size = max(PIECE_BYTES, page_value_bytes) - KEY.size
    first, skipped = divmod(max(0, start - PIECE_BYTES), size)
    return KEY.pack(partition, index, first), (stop - 1 - PIECE_BYTES) // size + 1 - first, skipped


def read_slice(engine: Tables, partition: int, index: int, stored: bytes, start: int, stop: int) -> bytes:
    """Return a slice of an entry, given its row in the log's table.

    The bytes are wrong if a piece is missing, or was written for pages of another size. The caller must verify them.
    """
    if stop <= PIECE_BYTES:
        return stored[start:stop]
    key, count, skipped = pieces_of(partition, index, start, stop, engine.page_value_bytes)
    joined = b"".join([stored[start:], *[piece[: -KEY.size] for piece in engine.values(PIECES, key, count)]])
    return joined[skipped : skipped + stop - start]


def has_pieces(reader: TablesReader, partition: int, first: int, last: int) -> bool:
    """Return whether any of the entries `first` to `last` has further pieces."""
    return any(reader.scan(PIECES, KEY.pack(partition, first, 0), KEY.pack(partition, last + 1, 0), stored=True))


def has_compressed_rows(reader: TablesReader, partition: int, first: int, last: int) -> bool:
    """Return whether any row of the entries `first` to `last` is compressed."""
    log = reader.scan(log_table(partition), U64.pack(first), U64.pack(last + 1), stored=True)
    pieces = reader.scan(PIECES, KEY.pack(partition, first, 0), KEY.pack(partition, last + 1, 0), stored=True)
    with suppress(DamagedError):  # A corrupt page may lie beyond these rows. Otherwise their rewrite meets it again.
        return any(is_compressed(value) for rows in (log, pieces) for _, value in rows)
    return False


def compressed_size(engine: Tables, data: bytes) -> int:
    """Return about how much room an entry needs with compression, and at most its size."""
    size = max(PIECE_BYTES, engine.page_value_bytes)
    starts = range(0, len(data), size)
    sample = [data[start : start + size] for start in starts[:: max(1, len(starts) // SAMPLED_PIECES)]]
    ratio = sum(map(engine.compression.needed_bytes, sample)) / max(1, sum(map(len, sample)))
    return round(len(data) * min(1, ratio if len(data) <= size else ratio / PIECES_FILL))


def put_pieces(engine: Tables, pieces: Iterable[Pair]) -> None:
    """Write pieces one by one, so that no corrupt key can misdirect one into the middle of another entry."""
    for key, value in pieces:
        restore_piece_keys(engine, key, key)
        engine.put(PIECES, [(key, value)])


def delete_pieces(engine: Tables, partition: int, first: int, last: int | None = None) -> None:
    """Delete the pieces of entries `first` to `last` or to the log's end, and no others, whatever a key says."""
    start = KEY.pack(partition, first, 0)
    stop = partition_range(partition)[1] if last is None else KEY.pack(partition, last + 1, 0)
    # Deleting a corrupt row can reveal pieces that the search has missed, so repeat until neither step finds any.
    deleted = 1
    while deleted:
        restore_piece_keys(engine, start, stop)
        deleted = engine.delete_range(PIECES, start, stop) or delete_out_of_order(engine, PIECES, start, is_piece)


def restore_piece_keys(engine: Tables, start: bytes, stop: bytes) -> None:
    """Replace corrupt keys at both ends of a range with the copies in their values.

    The repair of a replica would not do this: pieces are read by position, so their entry is usually still intact.
    """

    def guess(row: Pair) -> list[bytes]:
        key, copy = row[0], row[1][-KEY.size :]
        is_copy_corrupt = _is_needed(engine, key) and not _is_needed(engine, copy)
        return [] if is_copy_corrupt else [copy]

    restore_keys(engine, PIECES, (start, stop), is_piece, guess)


def _is_needed(reader: TablesReader, key: bytes) -> bool:
    """Return whether a log has an entry with a piece of this key."""
    if len(key) != KEY.size:
        return False
    partition, index, number = KEY.unpack(key)
    with suppress(DamagedError):  # A corrupt key can name a log that does not exist.
        stored = reader.get(log_table(partition), U64.pack(index)) or b""
        return bool(PIECE_BYTES + number * REST_BYTES < size_of(stored))
    return False


def is_piece(key: bytes, value: bytes) -> bool:
    """Return whether a row of table `pieces` still has the key that it was written with."""
    return value.endswith(key)
