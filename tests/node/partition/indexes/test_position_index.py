"""The position index returns the same rows from memory, from the store, and during a checkpoint."""

from itertools import product

import pytest

from rewind_cluster.feature_levels import COMPACT_ROWS, DELETION
from rewind_node.partition.indexes.position_index import PACKED_ROWS, PositionIndex
from rewind_node.storage.engine.memory_engine import MemoryEngine
from rewind_node.storage.log.store import NodeStore, PositionRow

ROWS = [PositionRow(1, 3, 10), PositionRow(4, 1, 12), PositionRow(5, 5, 13), PositionRow(10, 2, 17)]
OTHER = [PositionRow(1, 100, 11)]


def gathered(stored, frozen):
    """Return an index whose first rows are in the store and whose next are in a checkpoint being written."""
    index = PositionIndex(1, NodeStore(MemoryEngine()))
    for row in OTHER:
        index.add(2, row)
    for number, row in enumerate(ROWS):
        if number == stored and number:
            index.freeze()
            index.write()
        if number == frozen and frozen > stored:
            index.freeze()
        index.add(1, row)
    return index


@pytest.mark.parametrize(("stored", "frozen"), [(s, f) for s in range(4) for f in range(s, 4)])
def test_rows_are_found_wherever_they_are(stored, frozen):
    index = gathered(stored, frozen)

    for after in range(13):
        forward = list(index.rows(1, after, reverse=False))
        backward = list(index.rows(1, after, reverse=True))

        assert forward == [row for row in ROWS if row.last_position > after]
        assert backward == [row for row in reversed(ROWS) if row.first_position <= after]
    assert index.head(1) == 11
    assert index.head(2) == 100
    assert index.head(3) == 0
    assert list(index.rows(3, 0, reverse=False)) == []


def test_a_reloaded_index_finds_the_stored_rows():
    engine = MemoryEngine()
    index = PositionIndex(1, NodeStore(engine))
    for row in ROWS:
        index.add(1, row)
    index.freeze()
    index.write()

    loaded = PositionIndex(1, NodeStore(engine))

    assert loaded.head(1) == 11
    assert list(loaded.rows(1, 4, reverse=False)) == ROWS[2:]


@pytest.mark.parametrize("data_format", [DELETION, COMPACT_ROWS])
@pytest.mark.parametrize("packed", [1, 3 * PACKED_ROWS, 9 * PACKED_ROWS])
def test_rows_that_were_packed_in_advance_are_stored_only_with_the_others(data_format, packed):
    store = NodeStore(MemoryEngine())
    store.raise_format(data_format)
    index = PositionIndex(1, store)
    rows = [PositionRow(2 * number + 1, 2, number + 5) for number in range(2 * PACKED_ROWS + 50)]
    for stored, part in ((0, rows[:3]), (3, rows[3:])):
        for context, row in product((2, 1), part):
            index.add(context, row)
        index.freeze()

        index.pack(packed)

        assert list(index.rows(1, 0, reverse=False)) == rows[: stored + len(part)]
        assert list(store.position_rows(1, 1, 1)) == list(store.position_rows(1, 2, 1)) == rows[:stored]
        index.write()
    assert list(store.position_rows(1, 1, 1)) == list(store.position_rows(1, 2, 1)) == rows
