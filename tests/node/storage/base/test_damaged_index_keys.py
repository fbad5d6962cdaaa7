"""Corrupt index keys: dropping an index deletes all its rows, and none of another partition."""

from contextlib import suppress
from itertools import chain
from pathlib import Path

import pytest

from rewind_cluster.errors import DamagedError
from rewind_node.storage.base import layout
from rewind_node.storage.base.damaged_keys import corrupt_partitions
from rewind_node.storage.base.errors import CorruptKeyError
from rewind_node.storage.base.layout import U16
from rewind_node.storage.engine import defrag
from rewind_node.storage.engine.lmdb_engine import LmdbEngine
from rewind_node.storage.log.position_blocks import pack_positions
from rewind_node.storage.log.store import GroupRow, MarkRow, NodeStore, PositionRow, ReplicaState, SessionRun

PARTITIONS = (1, 2, 3)
ROWS = 300  # of each partition, on several pages
FEW_ROWS = 20  # those of all partitions share a page, which every search goes through
PREFIX_BITS = 8 * U16.size
SLICE_ROWS = 70
STATE = ReplicaState(1, 1, 1, ROWS, b"", 0, b"", 0)


def position(partition: int, number: int) -> tuple[bytes, bytes]:
    return pack_positions(partition, 1, [PositionRow(number, 1, number)])[0]


def session(partition: int, number: int) -> tuple[bytes, bytes]:
    return layout.pack_session_run(partition, SessionRun(number, 0, 0, number, 0, 1, []))


PACKED = {layout.POSITIONS: position, layout.SESSIONS: session}


def fill(path: Path, rows: int) -> None:
    """Give each partition so many rows in each table."""
    store = NodeStore(LmdbEngine.open(path))
    for partition in PARTITIONS:
        store.create_partition(partition)
        store.put_replica_state(partition, STATE)
        for table in PACKED:
            store.engine.put(table, rows_of(table, partition, count=rows))
    store.commit()
    store.engine.close()


@pytest.fixture
def filled(tmp_path: Path) -> Path:
    fill(tmp_path, ROWS)
    return tmp_path


def with_flips(path: Path, table: str, *flips: tuple[int, int, int]) -> NodeStore:
    """Open the store after bits of partitions' numbers in keys have turned over: partition, row, which bit."""
    data = bytearray((path / "data.mdb").read_bytes())
    for partition, number, bit in flips:
        row = b"".join(PACKED[table](partition, number))
        place = data.index(row)
        while place >= 0:  # pages that were replaced may hold it, too
            data[place + bit // 8] ^= 1 << bit % 8
            place = data.find(row, place + 1)
    (path / "data.mdb").write_bytes(data)
    return NodeStore(LmdbEngine.open(path))


def drop(store: NodeStore, partition: int) -> None:
    while not store.drop_indexes(partition, SLICE_ROWS):
        pass


def left(store: NodeStore, table: str) -> list[tuple[bytes, bytes]]:
    """Return what a table holds, as it stands."""
    return store.engine.run(table, b"", ROWS * (len(PARTITIONS) + 1))


def rows_of(table: str, *partitions: int, count: int = ROWS) -> list[tuple[bytes, bytes]]:
    return [PACKED[table](partition, number) for partition in partitions for number in range(1, count + 1)]


@pytest.mark.parametrize("bit", range(PREFIX_BITS))
@pytest.mark.parametrize("row", [1, 45, 75, ROWS])
@pytest.mark.parametrize("table", PACKED)
def test_a_dropped_index_is_gone_whatever_one_of_its_keys_says(filled: Path, table: str, row: int, bit: int) -> None:
    store = with_flips(filled, table, (2, row, bit))

    drop(store, 2)
    rows = left(store, table)
    store.engine.close()

    others = rows_of(table, 1, 3)
    strange = [row for row in rows if row not in others]
    assert [row for row in rows if row in others] == others
    assert len(strange) <= 1, "one that stands where its key says is the other partition's to complain of"
    assert [key for key, _ in rows] == sorted(key for key, _ in rows)
    assert not any(key.startswith(U16.pack(2)) for key, _ in rows)


@pytest.mark.parametrize("row", range(1, FEW_ROWS + 1, 2))
@pytest.mark.parametrize("dropped", PARTITIONS)
@pytest.mark.parametrize("partition", PARTITIONS)
def test_rows_of_other_partitions_outlive_the_dropping_of_one_whatever_a_key_says(
    tmp_path: Path, partition: int, dropped: int, row: int
) -> None:
    fill(tmp_path, FEW_ROWS)
    store = with_flips(tmp_path, layout.POSITIONS, (partition, row, 9))  # by two: 1 becomes 3, 3 becomes 1

    drop(store, dropped)
    rows = left(store, layout.POSITIONS)
    store.engine.close()

    damaged = position(partition, row)
    others = [pair for pair in rows_of(layout.POSITIONS, *PARTITIONS, count=FEW_ROWS) if pair != damaged]
    sound = [pair for pair in others if not pair[0].startswith(U16.pack(dropped))]
    assert [pair for pair in rows if pair in others] == sound


def defragment(store: NodeStore) -> set[int]:
    """Defragment, or return the partitions that must be repaired first."""
    store.commit()
    run = store.engine.defragment()
    try:
        while not run.work():
            pass
    except CorruptKeyError as error:
        return corrupt_partitions(error.table, error.rows, PARTITIONS)
    run.switch(layout.NODE, [])
    return set()


@pytest.mark.parametrize("slice_bytes", [1, 200, 5000])
@pytest.mark.parametrize("bit", [0, 8, 9, 47, 104])
@pytest.mark.parametrize("row", [2, 45, 75, ROWS - 1])
def test_a_defragmentation_names_the_partition_of_a_corrupt_key_and_succeeds_after_its_repair(
    filled: Path, monkeypatch: pytest.MonkeyPatch, row: int, bit: int, slice_bytes: int
) -> None:
    monkeypatch.setattr(defrag, "SLICE_BYTES", slice_bytes)
    store = with_flips(filled, layout.POSITIONS, (2, row, bit))

    assert defragment(store) == {2}
    drop(store, 2)
    assert defragment(store) == set()

    assert left(store, layout.POSITIONS) == rows_of(layout.POSITIONS, 1, 3)
    store.engine.close()


@pytest.mark.parametrize(("table", "expected"), [("log:3", {3}), ("log:4", set()), ("pieces", set()), ("node", set())])
def test_outside_the_indexes_only_a_corrupt_key_of_a_log_needs_a_repair(table: str, expected: set[int]) -> None:
    rows = [(U16.pack(2) + b"b", b"value"), (U16.pack(2) + b"a", b"value")]

    assert corrupt_partitions(table, rows, PARTITIONS) == expected


def test_several_corrupt_keys_beside_each_other_keep_no_row_of_a_dropped_index(filled: Path) -> None:
    flips = [(2, 75, 9), (2, 76, 11), (2, 77, 1), (2, 78, 9), (2, 140, 10), (2, 141, 9)]
    store = with_flips(filled, layout.POSITIONS, *flips)

    drop(store, 2)
    rows = left(store, layout.POSITIONS)
    store.engine.close()

    assert rows == rows_of(layout.POSITIONS, 1, 3)


def test_a_corrupt_value_of_another_partition_stays_for_that_one_to_meet(filled: Path) -> None:
    store = with_flips(filled, layout.POSITIONS, (2, ROWS, 9))
    key, value = position(3, 1)
    bad = bytes([value[0] ^ 1]) + value[1:]
    store.engine.put(layout.POSITIONS, [(key, bad)])

    drop(store, 2)
    found = store.engine.get(layout.POSITIONS, key)
    store.engine.close()

    assert found == bad


@pytest.mark.parametrize("stored", [0, 3, 258])
@pytest.mark.parametrize("name", "abc")
def test_a_mark_that_its_key_hides_is_missed_until_the_index_is_rebuilt(tmp_path: Path, name: str, stored: int) -> None:
    marks = [MarkRow(1, each, 7) for each in "abc"]
    store = NodeStore(LmdbEngine.open(tmp_path))
    store.put_marks(2, marks)
    store.commit()
    store.engine.close()
    row, file = b"".join(layout.pack_mark(2, MarkRow(1, name, 7))), tmp_path / "data.mdb"
    file.write_bytes(file.read_bytes().replace(row, U16.pack(stored) + row[U16.size :]))
    store = NodeStore(LmdbEngine.open(tmp_path))

    with pytest.raises(DamagedError, match="has 3 marks"):
        store.marks(2)
    drop(store, 2)
    store.put_marks(2, marks[:2])
    store.put_marks(2, marks[1:])

    assert store.marks(2) == marks
    store.create_partition(2)
    assert store.drop_partition(2, 1 << 20)
    assert store.marks(2) == []
    store.engine.close()


def group(partition: int, number: int) -> tuple[bytes, bytes]:
    return layout.pack_group(partition, GroupRow(1, f"g{number}", b""))


COUNTED = {
    layout.SESSIONS: (session, lambda store, partition: len([*store.session_runs(partition)])),
    layout.GROUPS: (group, lambda store, partition: len([*store.groups(partition)])),
    layout.POSITIONS: (position, lambda store, partition: store.position_head(partition, 1)),
}


@pytest.mark.parametrize("stored", [0, 2, 258])
@pytest.mark.parametrize("place", range(9))
@pytest.mark.parametrize("table", COUNTED)
def test_rows_that_a_key_hides_are_missed_until_the_index_is_rebuilt(
    tmp_path: Path, table: str, place: int, stored: int
) -> None:
    pack, count = COUNTED[table]
    rows = {partition: [pack(partition, number) for number in (1, 2, 3)] for partition in PARTITIONS}
    store = NodeStore(LmdbEngine.open(tmp_path))
    store.engine.put(table, [*chain(*rows.values())])
    row, file = b"".join(left(store, table)[place]), tmp_path / "data.mdb"
    store.commit()
    store.engine.close()
    file.write_bytes(file.read_bytes().replace(row, U16.pack(stored) + row[U16.size :]))
    store = NodeStore(LmdbEngine.open(tmp_path))

    found = {}
    for partition in PARTITIONS:
        with suppress(DamagedError):
            found[partition] = count(store, partition)
    for partition in sorted(rows.keys() - found):
        drop(store, partition)
        store.engine.put(table, rows[partition])
        found[partition] = count(store, partition)
    store.engine.close()

    assert found == dict.fromkeys(PARTITIONS, 3)
