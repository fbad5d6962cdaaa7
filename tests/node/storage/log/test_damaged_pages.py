"""Unreachable pages: a replica that cannot be repaired is abandoned, and the attempt loses nothing."""

import os
from contextlib import closing
from pathlib import Path
from struct import Struct
from typing import Any

import lmdb
import pytest
from node_storage.searching import files_with

from rewind_cluster.entry import Entry
from rewind_cluster.errors import DamagedError
from rewind_cluster.feature_levels import DELETION
from rewind_node.partition.repair import Repair, RepairPhase
from rewind_node.storage.base import layout
from rewind_node.storage.base.layout import U64
from rewind_node.storage.base.tables import Pair
from rewind_node.storage.engine.lmdb_engine import LmdbEngine
from rewind_node.storage.engine.lmdb_pages import BRANCH, NODE, PAGE_HEAD, PAGE_HEADER_BYTES
from rewind_node.storage.engine.memory_engine import MemoryEngine
from rewind_node.storage.log.dropping import remaining_ranges
from rewind_node.storage.log.position_blocks import pack_positions
from rewind_node.storage.log.store import NodeStore, PositionRow, ReplicaState

PARTITION = 1
ENTRIES = 300  # on several pages
POSITIONS = [PositionRow(position, 1, position) for position in range(1, 1001)]  # on several pages as well
SLICES_MAX = 50
STATE = ReplicaState(7, 1, 3, ENTRIES, b"", 0, b"", 0)
PAGE_BYTES = os.sysconf("SC_PAGE_SIZE")
OFFSET = Struct("<H")


@pytest.fixture
def entries(log: Any) -> list[Entry]:
    return [log.entry(b"body of %d" % number) for number in range(ENTRIES)]


def filled(store: NodeStore, entries: list[Entry]) -> NodeStore:
    store.create_partition(PARTITION)
    store.put_replica_state(PARTITION, STATE)
    store.append_entries(PARTITION, entries)
    store.put_positions(PARTITION, 1, POSITIONS)
    store.commit()
    return store


def lead_astray(path: Path, row: Pair) -> None:
    """Turn over a bit in the number by which a branch page names the page that holds a row."""
    file = path / "data.mdb"
    data = bytearray(file.read_bytes())
    leaf = data.index(b"".join(row)) // PAGE_BYTES
    named = 0
    for page in range(2 * PAGE_BYTES, len(data), PAGE_BYTES):
        flags, end = PAGE_HEAD.unpack_from(data, page)
        if flags != BRANCH:
            continue
        for place in range(page + PAGE_HEADER_BYTES, page + end, OFFSET.size):
            node = page + OFFSET.unpack_from(data, place)[0]
            low, high, more, _ = NODE.unpack_from(data, node)
            if low | high << 16 | more << 32 == leaf:
                data[node + 4] ^= 1  # of what stands for the flags in other pages: far beyond the file's end
                named += 1
    assert named
    file.write_bytes(data)


def repaired(repair: Repair, entries: list[Entry]) -> Repair:
    """Work on a repair, with a leader that has all entries, until it ends."""
    for _ in range(SLICES_MAX):
        repair.work()
        if repair.phase is RepairPhase.DONE or repair.unrepairable:
            return repair
        if repair.wanted is not None:
            repair.received(repair.wanted, [entry.data for entry in entries[repair.wanted - 1 :]])
    raise AssertionError(f"the repair has not ended after {SLICES_MAX} slices")


@pytest.mark.parametrize("table", ["log:1", "positions"])
def test_a_replica_one_of_whose_pages_cannot_be_found_is_given_up(
    tmp_path: Path, entries: list[Entry], table: str
) -> None:
    store = filled(NodeStore(LmdbEngine.open(tmp_path)), entries)
    store.engine.close()
    in_log = (U64.pack(150), entries[149].data)
    lead_astray(tmp_path, in_log if table == "log:1" else pack_positions(PARTITION, 1, [POSITIONS[500]])[0])
    store = NodeStore(LmdbEngine.open(tmp_path))

    repair = repaired(Repair(store, PARTITION, "damaged"), entries)
    after = store.replica_state(PARTITION)
    store.engine.close()

    assert repair.unrepairable
    assert repair.description.endswith("must be replaced under a new ID")
    assert after is not None
    assert (after.replica, after.term, after.vote) == (STATE.replica, STATE.term, STATE.vote)


class Unwritable(MemoryEngine):
    """A log that can be read, but for one entry, and not be written."""

    broken = False

    def put(self, table: str, items: Any) -> None:
        if self.broken and table == "log:1":
            raise DamagedError("a page is damaged")
        super().put(table, items)


def test_a_getter_reports_a_corrupt_page_and_leaves_the_engine_usable(tmp_path: Path, entries: list[Entry]) -> None:
    filled(NodeStore(LmdbEngine.open(tmp_path)), entries).engine.close()
    lead_astray(tmp_path, (U64.pack(100), entries[99].data))
    table = f"log:{PARTITION}"

    with closing(LmdbEngine.open(tmp_path)) as engine:
        with pytest.raises(DamagedError), engine.getter(table) as get:
            get(U64.pack(100))
        with engine.getter(table) as get:
            assert [get(U64.pack(index)) for index in (1, ENTRIES + 1)] == [entries[0].data, None]


def test_a_replica_that_cannot_take_what_its_leader_sends_is_given_up_and_the_leader_is_not_blamed(
    entries: list[Entry],
) -> None:
    engine = Unwritable()
    store = filled(NodeStore(engine), entries)
    engine.delete("log:1", [U64.pack(150)])
    engine.commit()
    engine.broken = True
    repair = Repair(store, PARTITION, "damaged")
    repair._last_corrupt = 150  # the rows around it are in order

    repaired(repair, entries)

    assert repair.unrepairable


def test_rows_that_cannot_be_put_where_they_belong_stay_where_they_were(
    tmp_path: Path, entries: list[Entry], monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*_: Any) -> int:
        raise lmdb.CorruptedError("a page on the way is damaged")

    store = filled(NodeStore(LmdbEngine.open(tmp_path)), entries)
    store.engine.delete("log:1", [U64.pack(2)])
    store.engine.put("log:1", [(U64.pack(ENTRIES + 9), entries[1].data)])
    store.commit()
    before = store.engine.run("log:1", b"", ENTRIES + 1)
    monkeypatch.setattr(LmdbEngine, "_put", fail)

    with pytest.raises(DamagedError):
        store.reorder_entries(PARTITION, 1)
    after = store.engine.run("log:1", b"", ENTRIES + 1)
    store.engine.close()

    assert after == before


@pytest.mark.parametrize("method", ["rewrite_entries", "append_entries", "truncate", "drop_rows_from"])
def test_a_log_is_unchanged_by_a_write_that_meets_a_corrupt_page_halfway(tmp_path: Path, log: Any, method: str) -> None:
    entries = [log.entry(bytes([number]) * 4100) for number in range(100)]  # Each has a small second piece.
    store = NodeStore(LmdbEngine.open(tmp_path))
    store.raise_format(DELETION)
    filled(store, entries)
    last_piece = store.engine.last(layout.PIECES)
    store.engine.close()
    lead_astray(tmp_path, last_piece)
    store = NodeStore(LmdbEngine.open(tmp_path))
    before = store.engine.run("log:1", b"", len(entries))
    gap = entries[-1].as_gap(90, entries[89].previous_digest, horizon=200)
    argument = {"rewrite_entries": [gap], "append_entries": [log.entry(bytes(5000))]}.get(method, 90)

    with pytest.raises(DamagedError):
        getattr(store, method)(PARTITION, argument)
    store.commit()
    after, last_index = store.engine.run("log:1", b"", len(entries) + 1), store.farthest_index(PARTITION)
    store.engine.close()

    assert (after == before, last_index) == (True, len(entries))


@pytest.mark.parametrize("slice_bytes", [3000, 1 << 20])
@pytest.mark.parametrize("table", ["log:1", "positions"])
def test_a_defragmentation_leaves_out_what_a_corrupt_page_keeps_from_being_deleted(
    tmp_path, entries, table, slice_bytes
):
    store = NodeStore(LmdbEngine.open(tmp_path))
    for neighbour in (0, 2):
        store.put_positions(neighbour, 1, POSITIONS)
    filled(store, entries).engine.close()
    in_log = (U64.pack(150), entries[149].data)
    lead_astray(tmp_path, in_log if table == "log:1" else pack_positions(PARTITION, 1, [POSITIONS[500]])[0])
    store = NodeStore(LmdbEngine.open(tmp_path))
    with pytest.raises(DamagedError):
        any(store.drop_partition(PARTITION, slice_bytes) for _ in range(1000))
    assert files_with(b"body of", tmp_path)

    omitted = remaining_ranges(store.engine, PARTITION)
    run = store.engine.defragment(omitted)
    while not run.work():
        pass
    store.commit()
    run.switch(layout.NODE, [])

    assert [each[0] for each in omitted] == [table]
    assert store.drop_partition(PARTITION, slice_bytes)
    assert [list(store.position_rows(partition, 1, 0)) for partition in range(3)] == [POSITIONS, [], POSITIONS]
    store.engine.close()
    assert not files_with(b"body of", tmp_path)
