"""Replica deletion, in slices, so that the node keeps serving its other partitions.

A *drop marker*, a row of table `node`, records how far the deletion is:

1. The first slice deletes the replica's state and sets the marker to `DELETING`. From then on the replica does not
   exist, whatever rows remain. After a restart the deletion resumes.
2. Each slice deletes some rows: the log first, then the partition's rows in the tables that all partitions share.
3. The last slice sets it to `DELETED`, so that the empty log is not mistaken for a replica whose state was lost.
4. A new replica of the partition removes the marker.
"""

from collections.abc import Iterable

from rewind_cluster.errors import DamagedError
from rewind_node.storage.base import layout
from rewind_node.storage.base.damaged_keys import delete_out_of_order, restore_index_keys
from rewind_node.storage.base.page_cache import WAITING
from rewind_node.storage.base.tables import TABLE_END, Pair, TableRange, Tables, TablesReader
from rewind_node.storage.log.log_pieces import is_piece, restore_piece_keys

DELETING, DELETED = b"\x00", b"\x01"  # The values of a drop marker.
ROW_BYTES_MIN = 256  # Each row counts as at least this size, because deleting even a small one takes time.
_MARKER_PREFIX = b"dropped:"  # A drop marker's key is this, followed by the partition.


def drop_markers(reader: TablesReader) -> dict[int, bytes]:
    """Return the drop marker of each partition that had a replica here. Corrupt drop markers are ignored."""
    rows = reader.scan(layout.NODE, _MARKER_PREFIX, layout.prefix_end(_MARKER_PREFIX))
    valid = [(key, value) for key, value in rows if layout.has_valid_checksum(key, value)]
    return {int(key.removeprefix(_MARKER_PREFIX)): layout.unseal(layout.NODE, key, value) for key, value in valid}


def put_drop_marker(engine: Tables, partition: int, state: bytes) -> None:
    """Record that a partition's replica is being deleted, or has been."""
    key = _marker_key(partition)
    engine.put(layout.NODE, [(key, layout.seal(key, state))])


def delete_drop_marker(engine: Tables, partition: int) -> None:
    """Delete the drop marker of a partition that gets a new replica."""
    engine.delete(layout.NODE, [_marker_key(partition)])


def delete_slice(engine: Tables, partition: int, bytes_max: int) -> bool:
    """Delete up to `bytes_max` bytes of a partition's rows, and at least one row. Return whether all are gone.

    While the rows are on their way from the disk, it deletes none.

    Raises `DamagedError` once the only rows left are in tables where a corrupt page blocks the deletion.
    """
    budget = _Budget(bytes_max)
    damage = None
    for table, start, stop in _ranges(engine, partition):
        try:
            if not _delete_rows(engine, table, start, stop, budget):
                return False
        except DamagedError as error:
            damage = error
            budget = _Budget(bytes_max)  # Otherwise the rows before that page would use up every slice.
    if damage is not None:
        raise damage
    return True


def remaining_ranges(reader: TablesReader, partition: int) -> list[TableRange]:
    """Return the ranges in which a partition still has rows, or a corrupt page."""
    return [each for each in _ranges(reader, partition) if not _is_empty(reader, *each)]


class _Budget:
    """The bytes that a slice may delete. Its first row is allowed whatever its size, so that it makes progress."""

    def __init__(self, bytes_max: int) -> None:
        self._bytes_max = bytes_max
        self._spent_bytes = 0

    def spend(self, rows: Iterable[Pair]) -> int | None:
        """Charge rows until the budget is used up, and return how many it has allowed, or None for all."""
        for count, (key, value) in enumerate(rows):
            is_first = not self._spent_bytes
            self._spent_bytes += max(ROW_BYTES_MIN, len(key) + len(value))
            if self._spent_bytes > self._bytes_max and not is_first:
                return count
        return None


def _ranges(reader: TablesReader, partition: int) -> list[TableRange]:
    start, stop = layout.partition_range(partition)
    shared = [(table, start, stop) for table in (layout.PIECES, *layout.INDEX_TABLES) if table in reader.tables()]
    return [(layout.log_table(partition), b"", TABLE_END), *shared]


def _is_empty(reader: TablesReader, table: str, start: bytes, stop: bytes) -> bool:
    try:
        return next(reader.scan(table, start, stop), None) is None
    except DamagedError:
        return False


def _delete_rows(engine: Tables, table: str, start: bytes, stop: bytes, budget: _Budget) -> bool:
    """Delete the first rows of a range, as many as the budget allows, and return whether it is empty now."""
    is_valid = is_piece if table == layout.PIECES else layout.has_valid_checksum
    while True:
        # Corrupt keys are restored first, because they can put a row into the range of another partition.
        if table == layout.PIECES:
            restore_piece_keys(engine, start, stop)
        elif table in layout.INDEX_TABLES:
            restore_index_keys(engine, table, start, stop)
        rows = engine.scan(table, start, stop)
        count_max = engine.cache.attempt(("drop", table, start), budget.spend, rows, sequential=True)
        if count_max is WAITING:
            return False
        deleted = engine.delete_range(table, start, stop, count_max)
        if count_max is not None:
            return False
        # A corrupt key can end a scan early. So the range is empty only when a round finds nothing to delete.
        if not deleted and not delete_out_of_order(engine, table, start, is_valid):
            return True


def _marker_key(partition: int) -> bytes:
    return b"%s%d" % (_MARKER_PREFIX, partition)
