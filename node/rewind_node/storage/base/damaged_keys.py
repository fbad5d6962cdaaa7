"""Detection, correction and removal of rows whose corrupt key has put them out of order.

LMDB has no checksums, and its binary search relies on key order. So one corrupt key can hide the valid rows beyond it.
The corrupt row is always next to the position where the misdirected search ends. Code that deletes a partition's rows
therefore checks that position when it finds no more rows, and so do readers if nothing else would reveal a missing row.

The corrupt rows are those whose value does not match the key (by checksum, in most tables). Partitions share tables, so
such a row may belong to another partition, whatever its key says. Before a range is deleted, the keys around it are
therefore restored. Only a row that may be the range's own, and is still out of order, is deleted by cursor position.

A key is restored from a piece's copy, or by finding the flipped bit with the checksum. Failing that, a row outside the
range only gets a key that is in order, and stays corrupt for its own replica to find.
"""

from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import pairwise

from rewind_cluster.errors import DamagedError
from rewind_node.storage.base.layout import INDEX_TABLES, U16, has_valid_checksum, log_table, partition_range
from rewind_node.storage.base.tables import TABLE_END, KeyRange, Pair, ReadAhead, Tables

KeyCheck = Callable[[bytes, bytes], bool]  # Returns whether a value belongs to a key.
KeyGuess = Callable[[Pair], Iterable[bytes]]  # Yields the keys that a corrupt row may have been written with.
# Rows checked on each side: more than are ever corrupt next to each other, unless a whole page is lost.
NEIGHBOURS = 16


def delete_out_of_order(engine: Tables, table: str, key: bytes, is_valid: KeyCheck = has_valid_checksum) -> int:
    """Delete the out-of-order rows around the position where a search for `key` ends; return how many."""
    if all(is_valid(*row) for row in engine.around(table, key, 1)):  # The search is not misdirected.
        return 0
    rows = engine.around(table, key, NEIGHBOURS)
    deleted = 0
    # Each row is reached through the key before it. Going backwards keeps that key in place until it is used.
    for offset in reversed(_out_of_order(rows, is_valid)):
        before = rows[offset - 1][0] if offset else b""
        if engine.run(table, before, 1) == [rows[offset]]:  # Otherwise no cursor can reach the row.
            deleted += engine.delete_run(table, before, 1)
    return deleted


def delete_index_range(engine: Tables, table: str, start: bytes, stop: bytes, count_max: int | None = None) -> int:
    """Delete like `Tables.delete_range`, but no row that only its corrupt key puts into the range."""
    restore_index_keys(engine, table, start, stop)
    return engine.delete_range(table, start, stop, count_max)


def restore_index_keys(engine: Tables, table: str, start: bytes, stop: bytes) -> None:
    """Call `restore_keys` for an index table. A row's checksum reveals a flipped bit, or a wrong partition."""

    def guess(row: Pair) -> Iterator[bytes]:
        key, number = row[0], int.from_bytes(row[0])
        yield start[: U16.size] + key[U16.size :]
        for bit in range(8 * len(key)):
            yield (number ^ 1 << bit).to_bytes(len(key))

    restore_keys(engine, table, (start, stop), has_valid_checksum, guess)


def restore_keys(engine: Tables, table: str, ends: KeyRange, is_valid: KeyCheck, guess: KeyGuess) -> None:
    """Correct the corrupt keys that the searches for a range's two ends meet."""
    # A corrupt page beside the range is another partition's, and one inside it fails the caller's next step.
    with suppress(DamagedError):
        # A corrected search can meet the next corrupt key.
        while any(_restore_around(engine, table, key, ends, is_valid, guess) for key in dict.fromkeys(ends)):
            pass


def _restore_around(
    engine: Tables, table: str, key: bytes, ends: KeyRange, is_valid: KeyCheck, guess: KeyGuess
) -> bool:
    """Correct the keys around the position where a search for `key` ends, and return whether any has changed."""
    if all(is_valid(*row) for row in engine.around(table, key, 1)):
        return False
    rows = engine.around(table, key, NEIGHBOURS)
    corrected = _with_restored_keys(rows, ends, is_valid, guess)
    changed = [offset for offset, row in enumerate(rows) if row != corrected[offset]]
    if not changed:
        return False
    first, end = changed[0], changed[-1] + 1
    before = rows[first - 1][0] if first else b""
    if engine.run(table, before, end - first) != rows[first:end]:  # No cursor can reach the rows.
        return False
    lost = _out_of_order(corrected, is_valid)
    engine.replace_run(table, before, end - first, [corrected[each] for each in range(first, end) if each not in lost])
    return True


def _with_restored_keys(rows: Sequence[Pair], ends: KeyRange, is_valid: KeyCheck, guess: KeyGuess) -> list[Pair]:
    """Return adjacent rows, each corrupt one with its original key if that is found and fits its position.

    Failing that, a row that is out of order and certainly outside the range gets a key that is merely in order. It
    still fails its check, so that its own partition is repaired instead of losing the row unnoticed.
    """
    start, stop = ends
    corrected = list(rows)
    before = b""
    for offset, (key, value) in enumerate(rows):
        if is_valid(key, value):
            before = key
            continue
        after = next((row[0] for row in rows[offset + 1 :] if is_valid(*row)), TABLE_END)
        keys = [each for each in guess((key, value)) if is_valid(each, value)] + [key]
        if before and (before >= stop or after <= start):
            keys.append(before + b"\0")
        fitting = [each for each in keys if before < each < after]
        if fitting and fitting[0] != key:
            before = fitting[0]
            corrected[offset] = before, value
    return corrected


def scan_verified(engine: Tables, table: str, partition: int) -> Iterator[Pair]:
    """Yield all rows of a partition, or raise `DamagedError` where a damaged key may hide some."""
    start, stop = partition_range(partition)
    check_adjacent_rows(engine, table, start)
    key = start
    for key, value in ReadAhead(engine, table).scan(start, stop):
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
