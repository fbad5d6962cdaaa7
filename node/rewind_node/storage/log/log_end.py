"""The last index of a stored log, cross-checked between three independent sources.

A replica that believes its log shorter than it was has forgotten entries that it acknowledged, and can vote for a
leader that lacks them. So no single source is trusted:

* the key of the last row, which no checksum covers;
* the index in that row's entry, which the entry's header checksum covers;
* the number of rows, since a log starts at 1 and has a row for each index. LMDB stores the count apart from the rows,
  so it reveals a lost page or lost rows at the end, even though the remaining last row is valid. One exception exists:
  compaction replaces adjacent entries with one *gap*, whose row has the last of their indexes and *covers* the others.
  The number of covered indexes is kept in table `node`, and added to the count.

The log is intact only if they agree. Repair uses the highest of them.
"""

from rewind_cluster.entry import HEADER, read_position_and_timestamp
from rewind_cluster.errors import DamagedError
from rewind_node.storage.base import layout
from rewind_node.storage.base.tables import Tables, TablesReader

_INDEX_FIELD = 5  # The position of the index among the fields of an entry's header.


def log_ends(reader: TablesReader, partition: int) -> set[int]:
    """Return the indexes at which a log may end: exactly one if it is intact, and 0 for an empty log."""
    table = layout.log_table(partition)
    ends = {counted_end(reader, partition)}
    pair = reader.last(table)
    if pair is not None:
        key, data = pair
        header_index = index_of(data)
        ends |= {layout.index_of_key(key)} if header_index is None else {layout.index_of_key(key), header_index}
    return ends


def log_end(reader: TablesReader, partition: int) -> int:
    """Return the index that a log ends at, or raise `DamagedError` if that is not certain."""
    ends = log_ends(reader, partition)
    if len(ends) > 1:
        raise DamagedError(f"the log of partition {partition} may end at {' or '.join(map(str, sorted(ends)))}")
    return ends.pop()


def counted_end(reader: TablesReader, partition: int) -> int:
    """Return a log's last index by the count of its rows and covered indexes.

    A corrupt number of covered indexes counts as 0. The log's end is then uncertain, and the repair recounts them.
    """
    key = _covered_key(partition)
    value = reader.get(layout.NODE, key)
    is_valid = value is not None and layout.has_valid_checksum(key, value)
    covered = int.from_bytes(value[: layout.U64.size]) if value and is_valid else 0
    return reader.count(layout.log_table(partition)) + covered


def put_covered(engine: Tables, partition: int, covered: int) -> None:
    """Store the number of indexes that a log's gaps cover besides their own."""
    key = _covered_key(partition)
    if covered > 0:
        engine.put(layout.NODE, [(key, layout.seal(key, layout.U64.pack(covered)))])
    elif engine.get(layout.NODE, key) is not None:
        engine.delete(layout.NODE, [key])


def _covered_key(partition: int) -> bytes:
    return b"covered:%d" % partition


def index_of(data: bytes) -> int | None:
    """Return the index in an entry's header, or None if the header is corrupt. `data` may be just the first piece."""
    try:
        read_position_and_timestamp(data)  # This call only verifies the header's checksum.
    except DamagedError:
        return None
    index: int = HEADER.unpack_from(data)[_INDEX_FIELD]
    return index
