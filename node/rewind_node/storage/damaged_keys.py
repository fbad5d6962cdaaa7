"""Detection and removal of rows whose corrupt key has put them out of order.

LMDB has no checksums, and its binary search relies on key order. So one corrupt key can hide the valid rows beyond it.
The corrupt row is always next to the position where the misdirected search ends. Code that deletes a partition's rows
therefore checks that position when it finds no more rows, and so do readers if nothing else would reveal a missing row.

Where neighbouring rows are out of order, the corrupt ones are those whose value does not match the key (by checksum, in
most tables). No search finds them by key, so they are deleted by cursor position, and the search is repeated.
"""

from collections.abc import Callable, Collection, Iterator, Sequence
from itertools import pairwise

from rewind_cluster.errors import DamagedError
from rewind_node.storage.layout import INDEX_TABLES, U16, has_valid_checksum, log_table, partition_range
from rewind_node.storage.tables import Pair, Tables

KeyCheck = Callable[[bytes, bytes], bool]  # Returns whether a value belongs to a key.
# Rows checked on each side: more than are ever corrupt next to each other, unless a whole page is lost.
NEIGHBOURS = 16


def delete_out_of_order(engine: Tables, table: str, key: bytes, is_valid: KeyCheck = has_valid_checksum) -> int:
    """Delete the out-of-order rows around the position where a search for `key` ends; return how many."""
    rows = engine.around(table, key, NEIGHBOURS)
    deleted = 0
    # Each row is reached through the key before it. Going backwards keeps that key in place until it is used.
    for offset in reversed(_out_of_order(rows, is_valid)):
        before = rows[offset - 1][0] if offset else b""
        if engine.run(table, before, 1) == [rows[offset]]:  # Otherwise no cursor can reach the row.
            deleted += engine.delete_run(table, before, 1)
    return deleted


def delete_misfiled(engine: Tables, table: str, key: bytes) -> int:
    """Delete rows near `key` that belong to its partition but whose corrupt key names another; return how many."""
    count = engine.count(table)
    if keys := [row[0] for row in engine.around(table, key, NEIGHBOURS) if _is_misfiled(row, key)]:
        engine.delete(table, keys)
    return count - engine.count(table)


def scan_verified(engine: Tables, table: str, partition: int) -> Iterator[Pair]:
    """Yield all rows of a partition, or raise `DamagedError` where a damaged key may hide some."""
    start, stop = partition_range(partition)
    check_adjacent_rows(engine, table, start)
    key = start
    for key, value in engine.scan(table, start, stop):
        yield key, value
    check_adjacent_rows(engine, table, key + b"\0")


def check_adjacent_rows(engine: Tables, table: str, key: bytes) -> None:
    """Raise `DamagedError` if a search for `key` is misdirected, or ends next to a corrupt row of its partition."""
    for row in engine.around(table, key, 1):
        if has_valid_checksum(*row):
            continue
        rows = engine.around(table, key, NEIGHBOURS)
        is_own = row[0][: U16.size] == key[: U16.size] or _is_misfiled(row, key)
        if is_own or rows.index(row) in _out_of_order(rows, has_valid_checksum):
            raise DamagedError(f"the row {row[0].hex()} of table {table} fails its checksum, and may hide others")


def corrupt_partitions(table: str, rows: Sequence[Pair], partitions: Collection[int]) -> set[int]:
    """Return those of `partitions` that need a repair, because these adjacent rows of a table are out of order."""
    if table not in INDEX_TABLES:
        return {partition for partition in partitions if table == log_table(partition)}
    found: set[int] = set()
    for row in rows:
        if not has_valid_checksum(*row):
            misfiled = {partition for partition in partitions if _is_misfiled(row, U16.pack(partition))}
            found |= misfiled or {partition for partition in partitions if row[0].startswith(U16.pack(partition))}
    return found


def _is_misfiled(row: Pair, key: bytes) -> bool:
    """Return whether a row is corrupt, and would pass its checksum with the partition of `key`."""
    return not has_valid_checksum(*row) and has_valid_checksum(key[: U16.size] + row[0][U16.size :], row[1])


def _out_of_order(rows: Sequence[Pair], is_valid: KeyCheck) -> list[int]:
    """Return the indexes of corrupt rows whose keys are not between those of their valid neighbours."""
    if all(one < other for (one, _), (other, _) in pairwise(rows)):
        return []
    valid = [offset for offset, (key, value) in enumerate(rows) if is_valid(key, value)]
    return [
        offset for offset in range(len(rows)) if offset not in valid and not _is_between_valid_rows(rows, valid, offset)
    ]


def _is_between_valid_rows(rows: Sequence[Pair], valid: Sequence[int], offset: int) -> bool:
    key = rows[offset][0]
    before = max((other for other in valid if other < offset), default=None)
    after = min((other for other in valid if other > offset), default=None)
    return (before is None or rows[before][0] < key) and (after is None or key < rows[after][0])
