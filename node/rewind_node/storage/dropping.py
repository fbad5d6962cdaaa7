"""Replica deletion, in slices, so that the node keeps serving its other partitions.

The first slice deletes the replica's state and writes a tombstone to table `node`. From then on the replica does not
exist, whatever rows remain: neither a restart nor a corrupt row brings it back, and after a restart the tombstone makes
the deletion resume. The tombstone also records completion, so that the log's empty table, which remains, is not
mistaken for that of a replica whose state was lost.
"""

from rewind_node.storage import layout
from rewind_node.storage.damaged_keys import delete_out_of_order
from rewind_node.storage.log_pieces import is_piece
from rewind_node.storage.tables import KEY_BYTES_MAX, Tables, TablesReader

DELETING, DELETED = b"\x00", b"\x01"  # The values of a tombstone.
ROW_BYTES_MIN = 256  # Each row counts as at least this size, because deleting even a small one takes time.
_TOMBSTONE_PREFIX = b"dropped:"  # A tombstone's key is this, followed by the partition.
_TABLE_END = b"\xff" * KEY_BYTES_MAX  # This sorts after every key, even a corrupt one.


def tombstones(reader: TablesReader) -> dict[int, bytes]:
    """Return the tombstone of each partition that had a replica here. Corrupt tombstones are ignored."""
    rows = reader.scan(layout.NODE, _TOMBSTONE_PREFIX, layout.prefix_end(_TOMBSTONE_PREFIX))
    valid = [(key, value) for key, value in rows if layout.has_valid_checksum(key, value)]
    return {int(key.removeprefix(_TOMBSTONE_PREFIX)): layout.unseal(layout.NODE, key, value) for key, value in valid}


def put_tombstone(engine: Tables, partition: int, state: bytes) -> None:
    """Record that a partition's replica is being deleted, or has been."""
    key = _key(partition)
    engine.put(layout.NODE, [(key, layout.seal(key, state))])


def delete_tombstone(engine: Tables, partition: int) -> None:
    """Delete the tombstone of a partition that gets a new replica."""
    engine.delete(layout.NODE, [_key(partition)])


def delete_slice(engine: Tables, partition: int, bytes_max: int) -> bool:
    """Delete up to `bytes_max` bytes of a partition's rows, and at least one row. Return whether all are gone."""
    key_range = layout.partition_range(partition)
    ranges = [(layout.log_table(partition), b"", _TABLE_END)]
    ranges += [(table, *key_range) for table in (layout.PIECES, *layout.INDEX_TABLES) if table in engine.tables()]
    bytes_left = bytes_max
    for table, start, stop in ranges:
        is_valid = is_piece if table == layout.PIECES else layout.has_valid_checksum
        out_of_order = 1
        while out_of_order:  # Rows that were out of order may have hidden others.
            # A slice that has deleted nothing yet takes one row whatever its size, so that it always makes progress.
            size = _delete_up_to(engine, table, start, stop, bytes_left, rows_min=int(bytes_left == bytes_max))
            if size is None:
                return False
            bytes_left -= size
            out_of_order = delete_out_of_order(engine, table, start, is_valid)
    return True


def _delete_up_to(engine: Tables, table: str, start: bytes, stop: bytes, bytes_max: int, rows_min: int) -> int | None:
    """Delete the rows of a range and return their size, or None if `bytes_max` allowed only the first ones."""
    rows = None  # None deletes the whole range.
    size = 0
    for count, (key, value) in enumerate(engine.scan(table, start, stop)):
        size += max(ROW_BYTES_MIN, len(key) + len(value))
        if count >= rows_min and size > bytes_max:
            rows = count
            break
    engine.delete_range(table, start, stop, rows)
    return size if rows is None else None


def _key(partition: int) -> bytes:
    return b"%s%d" % (_TOMBSTONE_PREFIX, partition)
