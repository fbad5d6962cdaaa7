"""Replica deletion: it runs in slices, takes effect with the first one, and leaves no rows."""

from itertools import pairwise
from typing import Any

import pytest
from node_storage.segments import put_segment, run_of, segments_of

from rewind_node.storage.base.layout import U16, pack_state
from rewind_node.storage.base.tables import Tables
from rewind_node.storage.log import dropping
from rewind_node.storage.log.store import GroupRow, NodeStore, PositionRow, ReplicaState, SessionRun

STATE = ReplicaState(7, 3, 9, 2, b"newest", 2, b"older", 1)


@pytest.fixture
def filled(store: NodeStore, log: Any) -> NodeStore:
    """Return a store with two replicas, each with rows in all tables."""
    store.raise_format()
    entries = [log.entry(b"a" * size) for size in (10, 9000, 20, 5000)]
    store.create_partition(2)
    for partition in (1, 2):
        store.put_replica_state(partition, STATE)
        store.append_entries(partition, entries)
        put_segment(segments_of(store, partition=partition), {"s": run_of(1, 300)}, through=300)
        store.put_positions(partition, 1, [PositionRow(1, 9, 1)])
        store.put_session_runs(partition, [SessionRun(5, 0, 0, 5, 0, 1, [])])
        store.put_groups(partition, [GroupRow(1, "g", b"")])
    store.commit()
    return store


def rows_of(engine: Tables, partition: int) -> dict[str, list[tuple[bytes, bytes]]]:
    """Return what a partition has stored, by table."""
    number = U16.pack(partition)
    found = {f"log:{partition}": engine.run(f"log:{partition}", b"", 1000)}
    for table in engine.tables():
        if table != "node" and not table.startswith("log:"):
            found[table] = [pair for pair in engine.run(table, b"", 1000) if pair[0].startswith(number)]
    return {table: rows for table, rows in found.items() if rows}


def size_of(engine: Tables, partition: int) -> int:
    return sum(len(key) + len(value) for rows in rows_of(engine, partition).values() for key, value in rows)


@pytest.mark.parametrize("bytes_max", [1, 3000, 20_000])
def test_a_dropped_replica_is_none_from_its_first_slice_on_and_goes_on_being_deleted_after_a_crash(
    machine: Any, filled: NodeStore, bytes_max: int
) -> None:
    others = rows_of(filled.engine, 2)
    assert len(others) == 9

    first = filled.drop_partition(1, bytes_max)
    filled.commit()
    restarted = NodeStore(machine.crash())

    assert not first
    assert (restarted.partitions(), restarted.stateless_partitions()) == ([2], [])
    assert restarted.half_dropped_partitions() == [1]
    while not restarted.drop_partition(1, bytes_max):
        pass
    assert restarted.half_dropped_partitions() == []
    assert (restarted.partitions(), restarted.stateless_partitions()) == ([2], [])
    assert (rows_of(restarted.engine, 1), rows_of(restarted.engine, 2)) == ({}, others)


def test_no_slice_is_larger_than_asked_for_unless_one_row_is(filled: NodeStore) -> None:
    sizes = [size_of(filled.engine, 1)]

    while not filled.drop_partition(1, 6000):
        sizes.append(size_of(filled.engine, 1))

    assert len(sizes) > 3
    assert all(0 < before - after <= 6000 for before, after in pairwise(sizes))


def test_a_partition_whose_replica_is_gone_gets_another(filled: NodeStore) -> None:
    while not filled.drop_partition(1, 1 << 20):
        pass

    filled.create_partition(1)
    filled.put_replica_state(1, STATE)

    assert filled.partitions() == [1, 2]
    assert filled.last_index(1) == 0


def test_a_replica_is_not_placed_on_the_remains_of_one_that_is_going(filled: NodeStore) -> None:
    while filled.engine.count("log:1"):
        filled.drop_partition(1, 1)

    with pytest.raises(AssertionError, match="dropped whole before"):
        filled.create_partition(1)


def test_a_state_that_corruption_brings_back_makes_no_replica_of_what_was_dropped(filled: NodeStore) -> None:
    filled.drop_partition(1, 1)
    key = U16.pack(1)
    filled.engine.put("raft", [(key, pack_state(key, STATE))])

    assert (filled.partitions(), filled.stateless_partitions()) == ([2], [])


def test_a_corrupt_mark_deletes_nothing(filled: NodeStore) -> None:
    filled.drop_partition(1, 1)
    ((key, value),) = filled.engine.scan("node", b"dropped:", b"dropped;")
    filled.engine.delete("node", [key])
    filled.engine.put("node", [(b"dropped:2", value)])

    assert dropping.drop_markers(filled.engine) == {}
    assert (filled.partitions(), filled.stateless_partitions()) == ([2], [1])
