"""Large entries in page-sized pieces: reading, truncating and repairing a log keeps them intact."""

import re
import struct
from pathlib import Path
from typing import Any

import lmdb
import pytest

from rewind_cluster.entry import HEADER_BYTES, Entry
from rewind_cluster.errors import DamagedError
from rewind_node.partition.repair import Repair, RepairPhase
from rewind_node.storage.engine.lmdb_engine import LmdbEngine
from rewind_node.storage.log.log_pieces import KEY, PIECE_BYTES, REST_BYTES
from rewind_node.storage.log.store import NodeStore, ReplicaState

STATE = ReplicaState(7, 1, 0, 0, b"", 0, b"", 0)
SIZES = (100, PIECE_BYTES - 1, PIECE_BYTES, PIECE_BYTES + 1, 5000, PIECE_BYTES + REST_BYTES, 100_000, 200)


def body(size: int, seed: int) -> bytes:
    """Return a body with which an entry has this size; no two of its pieces are alike."""
    return b"".join(b"%07d " % (seed + number) for number in range(size // 8))[: size - HEADER_BYTES].ljust(
        size - HEADER_BYTES, b"."
    )


@pytest.fixture
def entries(log: Any) -> list[Entry]:
    return [log.entry(body(size, 100_000 * place)) for place, size in enumerate(SIZES)]


@pytest.fixture
def cut(store: NodeStore) -> NodeStore:
    """Return a store that holds entries in pieces."""
    store.raise_format()
    store.put_replica_state(1, STATE)
    return store


def pieces(store: NodeStore) -> list[tuple[int, int, int]]:
    return [KEY.unpack(key) for key, _ in store.engine.run("pieces", b"", 1000)]


def assert_whole(store: NodeStore, entries: list[Entry]) -> None:
    """Check that every way to read a log leads to these entries."""
    wanted = [entry.data for entry in entries]
    assert store.last_index(1) == len(entries)
    assert [store.entry(1, entry.index) for entry in entries] == wanted
    assert store.entries(1, 1, len(entries), 1 << 30) == wanted
    assert store.rows_from(1, 1, 1000) == wanted


def test_entries_of_any_size_are_read_as_they_were_and_no_value_is_larger_than_a_page(
    cut: NodeStore, entries: list[Entry]
) -> None:
    cut.append_entries(1, entries)

    assert_whole(cut, entries)
    rows = [*cut.engine.run("log:1", b"", 1000), *cut.engine.run("pieces", b"", 1000)]
    assert max(len(value) for _, value in rows) == PIECE_BYTES
    assert len(rows) == len(entries) + 1 + 1 + 1 + 24


def test_entries_are_whole_until_pieces_begin_and_both_stand_in_one_log(
    machine: Any, store: NodeStore, entries: list[Entry]
) -> None:
    store.put_replica_state(1, STATE)
    store.append_entries(1, entries[:5])
    tables = store.engine.tables()
    store.raise_format()
    store.append_entries(1, entries[5:])
    store.commit()

    restarted = NodeStore(machine.crash())

    assert "pieces" not in tables
    assert {index for _, index, _ in pieces(restarted)} == {6, 7}
    assert_whole(restarted, entries)


def test_pieces_begin_permanently_with_the_call(machine: Any, store: NodeStore, entries: list[Entry]) -> None:
    store.raise_format()
    restarted = NodeStore(machine.crash())
    restarted.raise_format()

    restarted.append_entries(1, entries)

    assert pieces(restarted)


@pytest.mark.parametrize("drop", ["truncate", "drop_rows_from"])
def test_the_pieces_of_a_tail_that_is_cut_off_go_with_it(
    cut: NodeStore, entries: list[Entry], log: Any, drop: str
) -> None:
    cut.append_entries(1, entries)
    log.last = entries[4]

    getattr(cut, drop)(1, 6)
    left = {index for _, index, _ in pieces(cut)}
    others = [*entries[:5], log.entry(body(PIECE_BYTES, 1)), log.entry(body(9000, 2))]
    cut.append_entries(1, others[5:])

    assert left == {4, 5}
    assert_whole(cut, others)


def test_a_replaced_entry_leaves_no_piece_of_the_one_before(store: NodeStore, entries: list[Entry], log: Any) -> None:
    store.append_entries(1, entries[:5])
    store.raise_format()
    store.append_entries(1, entries[5:])
    log.last = entries[5]
    small = log.entry(b"")

    store.replace_entry(1, entries[4])
    store.replace_entry(1, small)

    assert_whole(store, [*entries[:6], small, entries[7]])
    assert {index for _, index, _ in pieces(store)} == {5, 6}


def spoil(store: NodeStore, number: int, damage: str, entry: int = 7) -> None:
    """Damage a piece of an entry."""
    key, other = KEY.pack(1, entry, number), KEY.pack(1, entry, 12)
    value, foreign = store.engine.get("pieces", key), store.engine.get("pieces", other)
    assert value is not None
    assert foreign is not None
    match damage:
        case "lost":
            store.engine.delete("pieces", [key])
        case "a flipped bit":
            store.engine.put("pieces", [(key, bytes((value[0] ^ 1,)) + value[1:])])
        case _:
            store.engine.put("pieces", [(key, foreign)])


@pytest.mark.parametrize("damage", ["lost", "a flipped bit", "foreign"])
@pytest.mark.parametrize("number", [0, 10, 23])
def test_a_corrupt_missing_or_foreign_piece_is_corruption_of_its_entry_and_is_replaced(
    cut: NodeStore, entries: list[Entry], damage: str, number: int
) -> None:
    cut.append_entries(1, entries)

    spoil(cut, number, damage)

    with pytest.raises(DamagedError, match="entry 7"):
        Entry.decode(cut.entry(1, 7))
    repair = repaired(cut, entries)
    assert (repair.phase is RepairPhase.DONE, repair.repaired) == (True, 1)
    assert_whole(cut, entries)


def test_a_piece_too_many_changes_nothing(cut: NodeStore, entries: list[Entry]) -> None:
    cut.append_entries(1, entries)

    cut.engine.put("pieces", [(KEY.pack(1, 7, 999), b"of an entry that was here before")])

    assert_whole(cut, entries)


def repaired(store: NodeStore, entries: list[Entry]) -> Repair:
    """Repair a log from a leader that has all of it."""
    repair = Repair(store, 1, "damaged")
    for _ in range(1000):
        repair.work()
        if repair.phase is RepairPhase.DONE or repair.unrepairable:
            return repair
        if repair.wanted is not None:
            repair.received(repair.wanted, [entry.data for entry in entries[repair.wanted - 1 :]][:1])
    raise AssertionError("the repair does not end")


def test_a_log_that_ends_with_a_large_entry_ends_there_whatever_its_key_says(
    cut: NodeStore, entries: list[Entry]
) -> None:
    cut.append_entries(1, entries[:7])
    row = cut.engine.get("log:1", (7).to_bytes(8))
    assert row is not None
    cut.engine.delete("log:1", [(7).to_bytes(8)])
    cut.engine.put("log:1", [((4103).to_bytes(8), row)])

    with pytest.raises(DamagedError, match="7 or 4103"):
        cut.last_index(1)
    moved = cut.reorder_entries(1, 7)

    assert moved
    assert_whole(cut, entries[:7])


@pytest.mark.parametrize("bit", [0, 1, 2, 4, 8, 14, 17, 40, 81])
@pytest.mark.parametrize("number", [0, 200, 350])
def test_an_entry_is_replaced_though_a_key_of_its_pieces_is_corrupt_on_its_page(
    tmp_path: Path, log: Any, number: int, bit: int
) -> None:
    entries = [log.entry(body(200_000, 100_000 * place)) for place in range(8)]
    store = NodeStore(LmdbEngine.open(tmp_path))
    store.raise_format()
    store.create_partition(1)
    store.put_replica_state(1, STATE)
    store.append_entries(1, entries)
    key = pieces(store)[number]
    spoil(store, 2, "a flipped bit", entry=key[1])
    store.commit()
    store.engine.close()
    flip_key(tmp_path / "data.mdb", KEY.pack(*key), bit)

    store = NodeStore(LmdbEngine.open(tmp_path))
    repair = repaired(store, entries)

    assert repair.phase is RepairPhase.DONE
    assert_whole(store, entries)
    store.engine.close()


def flip_key(file: Path, key: bytes, bit: int) -> None:
    """Turn over a bit of a piece's key, counted from its end, where a page leads from it to the piece."""
    data = bytearray(file.read_bytes())
    node = (PIECE_BYTES).to_bytes(4, "little") + b"\x01\x00" + len(key).to_bytes(2, "little") + key
    places = [match.end() for match in re.finditer(re.escape(node), data)]
    assert places
    for place in places:
        data[place - 1 - bit // 8] ^= 1 << bit % 8
    file.write_bytes(data)


def make_empty_database(directory: Path, page_bytes: int) -> None:
    """Write the two meta pages as LMDB does on a system with such pages."""
    lmdb.open(str(directory), lib_version=0).close()
    empty = (directory / "data.mdb").read_bytes()
    metas = [bytearray(empty[start : start + 256].ljust(page_bytes, b"\0")) for start in (0, len(empty) // 2)]
    for meta in metas:
        struct.pack_into("=I", meta, 40, page_bytes)
    (directory / "data.mdb").write_bytes(b"".join(metas))


@pytest.mark.slow
@pytest.mark.parametrize("page_bytes", [4096, 16384, 32768])
def test_large_entries_take_about_their_size_whatever_the_page_size(
    tmp_path: Path, log: Any, entries: list[Entry], page_bytes: int
) -> None:
    make_empty_database(tmp_path, page_bytes)
    store = NodeStore(LmdbEngine.open(tmp_path))
    store.create_partition(1)
    store.raise_format()
    store.put_replica_state(1, STATE)
    entries += [log.entry(body(200_000, number)) for number in range(30)]

    store.append_entries(1, entries)
    store.commit()

    assert (tmp_path / "data.mdb").stat().st_size < 1.2 * sum(len(entry.data) for entry in entries)
    store.replace_entry(1, entries[-2])
    assert_whole(store, entries)
    store.engine.close()
