"""Rows that a corrupt key has put out of order, in tables whose values can verify their keys.

A search relies on key order, so one such row can hide the rows on its other side. It is always next to the position
where that search ends. Code that deletes a partition's rows therefore checks that position when it finds no more. Of
rows that contradict each other, the corrupt ones are those whose value does not match the key (by checksum, in most
tables). They are deleted by position, because no search finds them by key, and the search is repeated. Readers check
there too, if nothing else would reveal a missing row.
"""

from collections.abc import Callable, Iterator, Sequence
from itertools import pairwise

from rewind_cluster.errors import DamagedError
from rewind_node.storage.layout import U16, has_valid_checksum, partition_range
from rewind_node.storage.tables import Pair, Tables

Proof = Callable[[bytes, bytes], bool]  # whether a value belongs to a key
REACH = 16  # rows on each side: more than are ever corrupt next to each other, unless a whole page is lost


def delete_out_of_order(engine: Tables, table: str, key: bytes, proof: Proof = has_valid_checksum) -> int:
    """Delete the out-of-order rows around the position where a search for `key` ends; return how many."""
    rows = engine.around(table, key, REACH)
    deleted = 0
    for place in reversed(_out_of_order(rows, proof)):
        before = rows[place - 1][0] if place else b""
        if engine.run(table, before, 1) == [rows[place]]:  # else it is beyond reach
            deleted += engine.delete_run(table, before, 1)
    return deleted


def delete_misfiled(engine: Tables, table: str, key: bytes) -> int:
    """Delete rows near `key` that belong to its partition but whose corrupt key names another; return how many."""
    count = engine.count(table)
    if keys := [row[0] for row in engine.around(table, key, REACH) if _is_misfiled(row, key)]:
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
        rows = engine.around(table, key, REACH)
        is_own = row[0][: U16.size] == key[: U16.size] or _is_misfiled(row, key)
        if is_own or rows.index(row) in _out_of_order(rows, has_valid_checksum):
            raise DamagedError(f"the row {row[0].hex()} of table {table} fails its checksum, and may hide others")


def _is_misfiled(row: Pair, key: bytes) -> bool:
    """Return whether a row is corrupt, and would pass its checksum with the partition of `key`."""
    return not has_valid_checksum(*row) and has_valid_checksum(key[: U16.size] + row[0][U16.size :], row[1])


def _out_of_order(rows: Sequence[Pair], proof: Proof) -> list[int]:
    """Return the indexes of corrupt rows whose keys are not between those of their valid neighbours."""
    if all(one < other for (one, _), (other, _) in pairwise(rows)):
        return []
    sound = [place for place, (key, value) in enumerate(rows) if proof(key, value)]
    return [place for place in range(len(rows)) if place not in sound and not _fits(rows, sound, place)]


def _fits(rows: Sequence[Pair], sound: Sequence[int], place: int) -> bool:
    key = rows[place][0]
    before = max((other for other in sound if other < place), default=None)
    behind = min((other for other in sound if other > place), default=None)
    return (before is None or rows[before][0] < key) and (behind is None or key < rows[behind][0])
