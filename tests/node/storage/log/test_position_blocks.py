"""Blocks of positions read like a list of rows, whatever is merged or deleted, and beside rows of older formats."""

from contextlib import closing
from random import Random

import pytest

from rewind_cluster.errors import DamagedError
from rewind_cluster.feature_levels import COMPACT_ROWS
from rewind_node.storage.base.layout import POSITIONS, seal
from rewind_node.storage.engine.lmdb_engine import LmdbEngine
from rewind_node.storage.log import position_blocks
from rewind_node.storage.log.position_blocks import KEY, unpack_block
from rewind_node.storage.log.store import NodeStore, PositionRow

ROWS = [PositionRow(number, 1, 2 * number) for number in range(1, 101)]


def blocks_of(store):
    return store.engine.run(POSITIONS, b"", 1000)


@pytest.mark.parametrize(
    ("version", "payloads"),
    [
        (COMPACT_ROWS, {1: "0000000000000007 00000003 00020004"}),
        (COMPACT_ROWS - 1, {1: "0000000000000007 00000003", 4: "0000000000000009 00000001"}),
    ],
)
def test_each_data_format_has_its_documented_layout(store, version, payloads):
    store.raise_format(version)

    store.put_positions(1, 2, [PositionRow(1, 3, 7), PositionRow(4, 1, 9)])

    expected = {KEY.pack(1, 2, position): bytes.fromhex(text) for position, text in payloads.items()}
    assert blocks_of(store) == [(key, seal(key, payload)) for key, payload in expected.items()]


def test_checkpoints_of_single_rows_fill_their_blocks(store):
    store.raise_format(COMPACT_ROWS)

    for row in ROWS:
        store.put_positions(1, 1, [row])

    assert [len(unpack_block(*block)) for block in blocks_of(store)] == [32, 32, 32, 4]


@pytest.mark.parametrize(
    ("second", "count"),
    [((2, 65_534, 65_540), 1), ((2, 65_535, 6), 2), ((2, 1, 65_541), 2), ((3, 1, 6), 2), ((2, 1, 4), 2)],
)
def test_a_row_that_does_not_fit_begins_a_block(second, count):
    rows = [PositionRow(1, 1, 5), PositionRow(*second)]

    blocks = position_blocks.pack_positions(1, 1, rows, 32)

    assert (len(blocks), [row for block in blocks for row in unpack_block(*block)]) == (count, rows)


@pytest.mark.parametrize("seed", range(4))
def test_random_appends_merges_and_deletions_match_a_list(store, monkeypatch, seed):
    monkeypatch.setattr(position_blocks, "BLOCK_ROWS_MAX", 5)
    chance, rows, head, index = Random(seed), [], 0, 0
    for context in (1, 3):
        store.put_positions(1, context, ROWS[:3])

    for step in range(80):
        if step == 5 * seed:
            store.raise_format(COMPACT_ROWS)
        known = len(rows)
        for count in chance.choices([1, 3, 40_000, 70_000], [20, 5, 2, 1], k=chance.choice([1, 2, 12])):
            index += chance.choice([0, 1, 1, 1, 2, 30_000])
            rows.append(PositionRow(head + 1, count, index))
            head += count
        store.put_positions(1, 2, rows[known:])
        start = chance.randrange(len(rows))
        some = rows[start : start + chance.choice([2, 3, 3, 12])]
        if chance.random() < 0.2:
            store.delete_positions(1, 2, some[0].first_position)
            del rows[:start]
        else:
            merged = PositionRow(some[0].first_position, sum(row.count for row in some), some[-1].index)
            store.merge_positions(1, 2, merged)
            rows[start : start + len(some)] = [merged]

        assert store.position_head(1, 2) == head
        for at in (0, chance.choice(rows).first_position, chance.choice(rows).last_position, head + 1):
            later = [row for row in rows if row.last_position >= at]
            earlier = [row for row in reversed(rows) if row.first_position <= at]
            assert [*store.position_rows(1, 2, at)] == later
            assert [*store.position_rows(1, 2, at, reverse=True)] == earlier
            assert store.position_row(1, 2, at) == (later[0] if later and earlier else None)
    assert [*store.position_rows(1, 1, 0)] == [*store.position_rows(1, 3, 0)] == ROWS[:3]


@pytest.mark.parametrize(
    ("method", "argument"),
    [
        ("put_positions", ROWS[40:]),
        ("merge_positions", PositionRow(32, 2, 66)),
        ("delete_positions", 35),
        ("position_row", 33),
    ],
)
def test_a_corrupt_block_is_reported_and_never_gets_a_new_checksum(store, method, argument):
    store.raise_format(COMPACT_ROWS)
    store.put_positions(1, 1, ROWS[:40])
    key, value = blocks_of(store)[-1]
    store.engine.put(POSITIONS, [(key, b"\1" + value[1:])])
    before = blocks_of(store)

    with pytest.raises(DamagedError):
        getattr(store, method)(1, 1, argument)

    assert blocks_of(store) == before


@pytest.mark.parametrize("rows", ["00000002 00010002", "00000000 00010002", "00000000", "00000001 0001", ""])
def test_a_block_with_an_empty_or_partial_row_is_corrupt_despite_its_checksum(rows):
    key = KEY.pack(1, 1, 1)

    with pytest.raises(DamagedError, match="no valid block"):
        unpack_block(key, seal(key, bytes(8) + bytes.fromhex(rows)))


def test_a_deletion_keeps_the_rest_of_a_block_whose_key_is_corrupt(tmp_path):
    with closing(LmdbEngine.open(tmp_path)) as engine:
        store = NodeStore(engine)
        store.raise_format(COMPACT_ROWS)
        store.put_positions(1, 1, ROWS)
        key, value = blocks_of(store)[1]
        engine.commit_without_journal()
    file = tmp_path / "data.mdb"
    assert key + value in file.read_bytes()
    file.write_bytes(file.read_bytes().replace(key + value, KEY.pack(1, 1, 33 + 16) + value))

    with closing(LmdbEngine.open(tmp_path)) as engine:
        NodeStore(engine).delete_positions(1, 1, 40)

        assert [*NodeStore(engine).position_rows(1, 1, 0)] == ROWS[39:]
