"""The blocks of table `positions`, which leads from a context's positions to the entries that hold them.

A *row* describes one entry, and a *block* is a value with consecutive rows. Its key ends with its first position.

    one row       index 8, count 4
    several rows  the first row's index 8, then for each row: its index minus that one 2, the positions up to its end 2

Before data format 9 every block has one row. Both numbers of a row count from the block's start, so a row is found and
read without adding up the others. A row whose numbers do not fit begins a new block.

A checkpoint fills up the context's last block first, so quiet partitions have full blocks too. A block is verified
before it is changed, and a corrupt one makes the replica rebuild its indexes.
"""

import struct
from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Sequence
from functools import partial
from itertools import chain, starmap
from operator import attrgetter, lt

from rewind_cluster.errors import DamagedError
from rewind_node.storage.base.damaged_keys import restore_index_keys
from rewind_node.storage.base.layout import POSITIONS, U64, U64_MAX, PositionRow, context_end, seal, unseal
from rewind_node.storage.base.tables import Pair, Tables

BLOCK_ROWS_MAX = 32  # A change packs so many rows again. Twice as many would save only one more byte for each.
KEY = struct.Struct(">HIQ")  # partition, context, first position
_ONLY_ROW = struct.Struct(">QI")
_OFFSET_BYTES = 2
_OFFSET_MAX = 0xFFFF
_FIRST_POSITION = attrgetter("first_position")


def pack_positions(partition: int, context: int, rows: Sequence[PositionRow], rows_max: int = 1) -> list[Pair]:
    """Return the keys and values of ascending rows, in blocks of up to `rows_max`."""
    blocks = []
    start = 0
    while start < len(rows):
        first = rows[start]
        offsets = _offsets(rows[start : start + rows_max]) if rows_max > 1 else ()
        count = len(offsets) // 2 or 1
        if count == 1:
            payload = _ONLY_ROW.pack(first.index, first.count)
        else:
            payload = struct.pack(f">Q{len(offsets)}H", first.index, *offsets)
        key = KEY.pack(partition, context, first.first_position)
        blocks.append((key, seal(key, payload)))
        start += count
    return blocks


def _offsets(rows: Sequence[PositionRow]) -> list[int]:
    """Return the two numbers of each row, as far as the rows can share a block."""
    position, index, end = rows[0].first_position, rows[0].index, 0
    offsets: list[int] = []
    for row in rows:
        if row.first_position - position != end:
            break
        distance, end = row.index - index, end + row.count
        if not 0 <= distance <= _OFFSET_MAX or end > _OFFSET_MAX:
            break
        offsets += distance, end
    return offsets


def unpack_positions(first: int, last: int, key: bytes, value: bytes) -> list[PositionRow]:
    """Return a block's rows that hold any of the positions `first` to `last`, or raise `DamagedError`."""
    payload = unseal(POSITIONS, key, value)
    if len(key) != KEY.size or len(payload) < _ONLY_ROW.size or len(payload) % (2 * _OFFSET_BYTES):
        raise _invalid(key)
    position = KEY.unpack(key)[2]
    if len(payload) == _ONLY_ROW.size:
        index, count = _ONLY_ROW.unpack(payload)
        if not count:
            raise _invalid(key)
        return [PositionRow(position, count, index)] if first < position + count and position <= last else []
    numbers = struct.unpack(f">Q{(len(payload) - U64.size) // _OFFSET_BYTES}H", payload)
    index, distances, ends = numbers[0], numbers[1::2], numbers[2::2]
    starts = (0, *ends[:-1])
    if not all(map(lt, starts, ends)):
        raise _invalid(key)
    wanted = range(bisect_right(ends, first - position), bisect_right(starts, last - position))
    return [PositionRow(position + starts[at], ends[at] - starts[at], index + distances[at]) for at in wanted]


def unpack_block(key: bytes, value: bytes) -> list[PositionRow]:
    """Return all rows of a block, or raise `DamagedError`."""
    return unpack_positions(0, U64_MAX, key, value)


def _invalid(key: bytes) -> DamagedError:
    return DamagedError(f"the row {key.hex()} of table {POSITIONS} is no valid block")


def _block_at(engine: Tables, partition: int, context: int, position: int) -> Pair | None:
    """Return a context's last block that begins at or before a position."""
    key = KEY.pack(partition, context, position)
    block = engine.floor(POSITIONS, key)
    return block if block and key[: -U64.size] <= block[0] <= key else None


def _rows_at(engine: Tables, partition: int, context: int, position: int) -> list[PositionRow]:
    block = _block_at(engine, partition, context, position)
    return unpack_block(*block) if block else []


def find(engine: Tables, partition: int, context: int, position: int) -> PositionRow | None:
    """Return the row that holds a position, or None."""
    block = _block_at(engine, partition, context, position)
    rows = unpack_positions(position, position, *block) if block else None
    return rows[0] if rows else None


def scan(engine: Tables, partition: int, context: int, position: int, *, reverse: bool) -> Iterator[PositionRow]:
    """Yield a context's rows, forward or in reverse, from the one that holds `position` or else the nearest."""
    key = KEY.pack(partition, context, position)
    if reverse:
        blocks = engine.scan(POSITIONS, key[: -U64.size], key + b"\x00", reverse=True)
        return chain.from_iterable(map(reversed, starmap(partial(unpack_positions, 0, position), blocks)))
    unpack = partial(unpack_positions, position, U64_MAX)
    block = _block_at(engine, partition, context, position)
    later = engine.scan(POSITIONS, key + b"\x00", context_end(partition, context))
    return chain(unpack(*block) if block else (), chain.from_iterable(starmap(unpack, later)))


def append(engine: Tables, partition: int, context: int, rows: Sequence[PositionRow], rows_max: int) -> None:
    """Store rows after a context's last. They first fill its last block, because a checkpoint may have only a few."""
    if rows and rows_max > 1:
        stored = _rows_at(engine, partition, context, rows[0].first_position - 1)
        if len(stored) < rows_max:
            rows = [*stored, *rows]
    engine.put(POSITIONS, pack_positions(partition, context, rows, rows_max))


def merge(engine: Tables, partition: int, context: int, row: PositionRow, rows_max: int) -> None:
    """Replace consecutive rows with one that has all their positions."""
    start, stop = row.first_position, row.first_position + row.count
    rows = _rows_at(engine, partition, context, start)
    before = rows[: bisect_left(rows, start, key=_FIRST_POSITION)]
    with engine.atomically():
        if rows and rows[-1].last_position >= stop - 1:  # Only one block changes, and it keeps its key.
            after = rows[bisect_left(rows, stop, key=_FIRST_POSITION) :]
        else:
            after = _delete_blocks(engine, partition, context, start, stop)
        engine.put(POSITIONS, pack_positions(partition, context, [*before, row, *after], rows_max))


def delete_before(engine: Tables, partition: int, context: int, position: int, rows_max: int) -> None:
    """Delete a context's rows that begin before a position."""
    with engine.atomically():
        if kept := _delete_blocks(engine, partition, context, 0, position):
            engine.put(POSITIONS, pack_positions(partition, context, kept, rows_max))


def _delete_blocks(engine: Tables, partition: int, context: int, start: int, stop: int) -> list[PositionRow]:
    """Delete the blocks that begin from `start` to before `stop`, and return their rows from `stop` on."""
    keys = KEY.pack(partition, context, start), KEY.pack(partition, context, stop)
    restore_index_keys(engine, POSITIONS, *keys)  # This comes first, because a corrupt key could hide the last block.
    rows = _rows_at(engine, partition, context, stop - 1)
    engine.delete_range(POSITIONS, *keys)
    return rows[bisect_left(rows, stop, key=_FIRST_POSITION) :]
