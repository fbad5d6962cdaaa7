"""The count of each context's bytes, on a store alone."""

import pytest

from rewind_cluster.entry import NO_DIGEST, RECORDS, Entry
from rewind_cluster.errors import DamagedError
from rewind_cluster.feature_levels import COMPACT_ROWS
from rewind_node.partition.applied.applying import EventIndex
from rewind_node.partition.indexes import context_sizes
from rewind_node.partition.indexes.context_sizes import ContextSizes
from rewind_node.partition.repair import Repair
from rewind_node.storage.base import layout
from rewind_node.storage.engine.memory_engine import MemoryEngine
from rewind_node.storage.log.store import NodeStore, ReplicaState

ENTRIES = [Entry.build(RECORDS, 1, index, index, NO_DIGEST, context=1 + index % 2) for index in range(1, 7)]
SIZE = len(ENTRIES[0].data)
ALL = {1: 3 * SIZE, 2: 3 * SIZE}


def checkpointed(data_format=COMPACT_ROWS):
    store = NodeStore(MemoryEngine())
    store.raise_format(data_format)
    store.create_partition(1)
    store.append_entries(1, ENTRIES)
    index = EventIndex(1, store, 0)
    for entry in ENTRIES:
        index.apply(entry)
    index.begin_checkpoint()
    assert index.write_checkpoint(100)
    return store


def counted(sizes):
    assert not sizes.is_complete
    while not sizes.is_complete:
        sizes.count_slice()
    return sizes.bytes


def test_a_restart_finds_the_count_of_the_checkpoint():
    sizes = ContextSizes(1, checkpointed(), 6)

    assert (sizes.bytes, sizes.is_complete) == (ALL, True)


def test_nothing_is_stored_that_an_older_version_would_leave_outdated():
    assert not checkpointed(COMPACT_ROWS - 1).engine.count(layout.SIZES)


def test_older_entries_are_counted_once_across_restarts_and_compactions(monkeypatch):
    monkeypatch.setattr(context_sizes, "SLICE_ENTRIES", 2)
    store = checkpointed(COMPACT_ROWS - 1)
    store.raise_format(COMPACT_ROWS)
    sizes = ContextSizes(1, store, 6)
    sizes.count_slice()

    gap = ENTRIES[3].as_gap(2, NO_DIGEST, 6)
    store.rewrite_entries(1, [gap])
    sizes.rewritten(ENTRIES[1:4], [gap])

    restarted = ContextSizes(1, store, 6)
    assert restarted.uncounted == range(3, 7)
    assert counted(restarted) == {1: SIZE, 2: 2 * SIZE}


def test_a_negative_count_starts_a_recount():
    sizes = ContextSizes(1, checkpointed(), 6)

    sizes.rewritten(ENTRIES[:1] * 4, [])

    assert counted(sizes) == ALL


@pytest.mark.parametrize("context", [1, 0])
def test_a_lost_row_starts_a_recount(context):
    store = checkpointed()

    store.engine.delete(layout.SIZES, [layout.CONTEXT_KEY.pack(1, context)])

    assert counted(ContextSizes(1, store, 6)) == ALL


def test_a_crash_during_a_repair_that_has_fetched_compacted_entries_starts_a_recount():
    store = checkpointed()
    store.put_replica_state(1, ReplicaState(7, 1, 0, 6, b"members", 0, b"former", 0))
    store.engine.put(layout.log_table(1), [(layout.U64.pack(1), b"no entry")])
    repair = Repair(store, 1, "corrupt")
    while repair.wanted is None:
        repair.work()

    repair.received(1, [ENTRIES[3].as_gap(1, NO_DIGEST, 50).data], 50)

    assert counted(ContextSizes(1, store, 6)) == {1: SIZE, 2: SIZE}


def test_a_corrupt_entry_is_not_counted():
    store, data = checkpointed(COMPACT_ROWS - 1), bytearray(ENTRIES[0].data)
    data[6] ^= 1
    store.engine.put(layout.log_table(1), [(layout.U64.pack(1), bytes(data))])

    with pytest.raises(DamagedError):
        ContextSizes(1, store, 6).count_slice()
