"""The rows of a partition's tracking marks, and their count in table `node`.

A *mark* is a named number that an append advances atomically, by which a consumer tracks what it has processed.

A corrupt key hides rows from a scan. For versions and positions that leaves a visible gap. But a hidden mark looks like
one that was never set, so its consumer would process events twice. Marks are therefore counted, in another table.
"""

from collections.abc import Iterable

from rewind_cluster.errors import DamagedError
from rewind_node.storage.base import layout
from rewind_node.storage.base.layout import MarkRow
from rewind_node.storage.base.tables import Tables


def put(engine: Tables, partition: int, rows: Iterable[MarkRow]) -> None:
    """Store rows, and add the new ones to the partition's count."""
    count, before = _count(engine, partition), engine.count(layout.MARKS)
    engine.put(layout.MARKS, [layout.pack_mark(partition, row) for row in rows])
    if added := engine.count(layout.MARKS) - before:
        key = _key(partition)
        engine.put(layout.NODE, [(key, layout.seal(key, layout.U64.pack(count + added)))])


def read(engine: Tables, partition: int) -> list[MarkRow]:
    """Return all rows of a partition, or raise `DamagedError`."""
    rows = [layout.unpack_mark(*pair) for pair in engine.scan(layout.MARKS, *layout.partition_range(partition))]
    if len(rows) != (count := _count(engine, partition)):
        raise DamagedError(f"partition {partition} has {count} marks, and {len(rows)} are found")
    return rows


def forget_count(engine: Tables, partition: int) -> None:
    """Delete the count of a partition whose indexes are being deleted."""
    if engine.get(layout.NODE, _key(partition)) is not None:
        engine.delete(layout.NODE, [_key(partition)])


def _count(engine: Tables, partition: int) -> int:
    value = engine.get(layout.NODE, _key(partition))
    return 0 if value is None else int.from_bytes(layout.unseal(layout.NODE, _key(partition), value))


def _key(partition: int) -> bytes:
    return b"marks:%d" % partition
