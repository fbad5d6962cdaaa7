"""Rows that a damaged key has put out of order, in tables whose values tell whether the key is theirs.

A search goes by order, so one such row, wherever a search looks at it, hides from it what stands on its other side. It
always stands beside the place where that search ends. Whoever deletes the rows of a partition, and finds no more of
them, so looks around there: of rows that contradict each other those are damaged whose value says so, by its checksum
in most tables. They are deleted by their place, for no search finds one under the key that it had, and the search is
repeated. Whoever reads rows that nothing else would miss looks there, too.
"""

from collections.abc import Callable, Iterator, Sequence
from itertools import pairwise

from rewind_cluster.errors import DamagedError
from rewind_node.storage.layout import U16, is_sound, partition_range
from rewind_node.storage.tables import Pair, Tables

Proof = Callable[[bytes, bytes], bool]  # whether a value belongs to a key
REACH = 16  # rows on each side: more than are ever damaged beside each other, but by a page that is lost as a whole


def delete_strays(engine: Tables, table: str, key: bytes, proof: Proof = is_sound) -> int:
    """Delete the rows that stand out of order around the place where a search for a key ends; return how many."""
    rows = engine.around(table, key, REACH)
    deleted = 0
    for place in reversed(_out_of_order(rows, proof)):
        before = rows[place - 1][0] if place else b""
        if engine.run(table, before, 1) == [rows[place]]:  # else it is beyond reach
            deleted += engine.delete_run(table, before, 1)
    return deleted


def delete_estranged(engine: Tables, table: str, key: bytes) -> int:
    """Delete the rows around a key that are of its partition and name another; return how many."""
    count = engine.count(table)
    if keys := [row[0] for row in engine.around(table, key, REACH) if _is_estranged(row, key)]:
        engine.delete(table, keys)
    return count - engine.count(table)


def scan_whole(engine: Tables, table: str, partition: int) -> Iterator[Pair]:
    """Yield all rows of a partition, or raise `DamagedError` where a damaged key may hide some."""
    start, stop = partition_range(partition)
    check_beside(engine, table, start)
    key = start
    for key, value in engine.scan(table, start, stop):
        yield key, value
    check_beside(engine, table, key + b"\0")


def check_beside(engine: Tables, table: str, key: bytes) -> None:
    """Raise `DamagedError` where a search for a key is led astray, or ends beside a damaged row of its partition."""
    for row in engine.around(table, key, 1):
        if is_sound(*row):
            continue
        rows = engine.around(table, key, REACH)
        is_own = row[0][: U16.size] == key[: U16.size] or _is_estranged(row, key)
        if is_own or rows.index(row) in _out_of_order(rows, is_sound):
            raise DamagedError(f"the row {row[0].hex()} of table {table} fails its checksum, and may hide others")


def _is_estranged(row: Pair, key: bytes) -> bool:
    """Return whether a row is damaged, and would be sound if it named the partition that a key does."""
    return not is_sound(*row) and is_sound(key[: U16.size] + row[0][U16.size :], row[1])


def _out_of_order(rows: Sequence[Pair], proof: Proof) -> list[int]:
    """Return the places of damaged rows whose keys do not lie between those of the sound ones around them."""
    if all(one < other for (one, _), (other, _) in pairwise(rows)):
        return []
    sound = [place for place, (key, value) in enumerate(rows) if proof(key, value)]
    return [place for place in range(len(rows)) if place not in sound and not _fits(rows, sound, place)]


def _fits(rows: Sequence[Pair], sound: Sequence[int], place: int) -> bool:
    key = rows[place][0]
    before = max((other for other in sound if other < place), default=None)
    behind = min((other for other in sound if other > place), default=None)
    return (before is None or rows[before][0] < key) and (behind is None or key < rows[behind][0])
