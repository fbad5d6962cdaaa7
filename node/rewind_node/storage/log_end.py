"""The last index of a stored log, cross-checked between three independent sources.

A replica that believes its log shorter than it was has forgotten entries that it acknowledged, and can vote for a
leader that lacks them. So no single source is trusted:

* the key of its last row, which no checksum covers;
* the entry in that row, whose header has a checksum that covers the index it tells;
* the number of its rows, since a log starts at 1 and has no holes. The engine keeps it apart from the rows: a page that
  lost its last rows, or was lost itself, leaves another sound row at the end, and another number than was counted.

The log is intact only if they agree. Repair uses the highest of them.
"""

from rewind_cluster.entry import HEADER, read_position_and_timestamp
from rewind_cluster.errors import DamagedError
from rewind_node.storage import layout
from rewind_node.storage.tables import TablesReader

_INDEX_FIELD = 5  # of an entry's header


def log_ends(reader: TablesReader, partition: int) -> set[int]:
    """Return the indexes that a log may end at: one if it is sound, 0 for an empty log."""
    table = layout.log_table(partition)
    ends = {reader.count(table)}
    pair = reader.last(table)
    if pair is not None:
        key, data = pair
        said = index_of(data)
        ends |= {layout.index_of_key(key)} if said is None else {layout.index_of_key(key), said}
    return ends


def log_end(reader: TablesReader, partition: int) -> int:
    """Return the index that a log ends at, or raise `DamagedError` if that is not certain."""
    ends = log_ends(reader, partition)
    if len(ends) > 1:
        raise DamagedError(f"the log of partition {partition} may end at {' or '.join(map(str, sorted(ends)))}")
    return ends.pop()


def index_of(data: bytes) -> int | None:
    """Return which entry these bytes are, or begin, or None if its header is damaged."""
    try:
        read_position_and_timestamp(data)
    except DamagedError:
        return None
    index: int = HEADER.unpack_from(data)[_INDEX_FIELD]
    return index
