"""Ranges read from a log: an index row that points elsewhere is corruption, and so is a run at the wrong offset."""

import tracemalloc

import pytest

from rewind_cluster.columns import Events, pack_events
from rewind_cluster.entry import NO_DIGEST, Entry, EntryKind
from rewind_cluster.errors import DamagedError
from rewind_cluster.names import MESSAGE_BYTES_MAX
from rewind_cluster.records import RecordBatch, pack_run
from rewind_node.partition.applied.applying import EventIndex
from rewind_node.partition.reads import range_reader
from rewind_node.partition.reads.range_reader import Limits, RangeReader
from rewind_node.partition.reads.selection import Selection
from rewind_node.storage.engine.memory_engine import MemoryEngine
from rewind_node.storage.log.store import NodeStore, PositionRow

CONTEXT = 1
LIMITS = Limits(4096, 1 << 20, 1 << 30)


def entry_of(index, first_position, places=(0, 1), count=2, context=CONTEXT):
    events = pack_events(Events(bytes(16), ["T"], [b"d"], None))
    body = b"".join(pack_run(RecordBatch(1, 1 + place, 1, place, ["s"], [1], None, None), events) for place in places)
    return Entry.build(
        EntryKind.RECORDS,
        term=1,
        index=index,
        timestamp=9,
        previous_digest=NO_DIGEST,
        body=body,
        context=context,
        first_position=first_position,
        event_count=count,
    )


def read(entries, rows, after=0, *, reverse=False):
    store = NodeStore(MemoryEngine())
    store.create_partition(1)
    store.append_entries(1, entries)
    index = EventIndex(1, store, 0)
    for row in rows:
        index.positions.add(CONTEXT, row)
    return RangeReader(store).read(index, CONTEXT, after, Selection(), LIMITS, reverse=reverse)


def test_an_intact_log_is_read_to_its_end():
    found = read([entry_of(1, 1), entry_of(2, 3)], [PositionRow(1, 2, 1), PositionRow(3, 2, 2)])

    assert (found.after, found.through, found.events, found.row_count) == (0, 4, 4, 4)


@pytest.mark.parametrize("reverse", [False, True])
@pytest.mark.parametrize(
    ("entries", "rows"),
    [
        ([entry_of(1, 1)], [PositionRow(1, 2, 2)]),  # no such entry
        ([entry_of(1, 1), entry_of(2, 3)], [PositionRow(1, 2, 2), PositionRow(3, 2, 1)]),  # another's
        ([entry_of(1, 1, context=2)], [PositionRow(1, 2, 1)]),  # another context's
        ([entry_of(1, 1)], [PositionRow(1, 3, 1)]),  # another count
        ([entry_of(1, 1, places=(0, 2))], [PositionRow(1, 2, 1)]),  # a run out of place
        ([entry_of(1, 1, places=(0,))], [PositionRow(1, 2, 1)]),  # fewer events than its header says
        ([entry_of(1, 1), entry_of(2, 5)], [PositionRow(1, 2, 1), PositionRow(5, 2, 2)]),  # a hole
        ([entry_of(1, 1), entry_of(2, 2)], [PositionRow(1, 2, 1), PositionRow(2, 2, 2)]),  # an overlap
        ([entry_of(1, 3)], [PositionRow(3, 2, 1)]),  # the beginning is missing
    ],
)
def test_an_index_that_does_not_match_the_log_is_corruption(entries, rows, reverse):
    with pytest.raises(DamagedError):
        read(entries, rows, after=rows[-1].last_position if reverse else 0, reverse=reverse)


def test_a_corrupt_entry_is_never_served():
    entry = entry_of(1, 1)
    store = NodeStore(MemoryEngine())
    store.create_partition(1)
    store.append_entries(1, [entry])
    store.engine.put("log:1", [((1).to_bytes(8), entry.data[:-1] + b"\xff")])
    index = EventIndex(1, store, 0)
    index.positions.add(CONTEXT, PositionRow(1, 2, 1))

    with pytest.raises(DamagedError, match="checksum"):
        RangeReader(store).read(index, CONTEXT, 0, Selection(), LIMITS, reverse=False)


def test_the_cache_of_recent_entries_is_bounded():
    store = NodeStore(MemoryEngine())
    store.create_partition(1)
    index = EventIndex(1, store, 0)
    for number in range(1, 31):
        data = pack_events(Events(bytes(16), ["T"], [bytes(1 << 20)], None))
        body = pack_run(RecordBatch(1, number, 1, 0, ["s"], [number], None, None), data)
        entry = Entry.build(
            EntryKind.RECORDS,
            term=1,
            index=number,
            timestamp=number,
            previous_digest=NO_DIGEST,
            body=body,
            context=CONTEXT,
            first_position=number,
            event_count=1,
        )
        store.append_entries(1, [entry])
        index.positions.add(CONTEXT, PositionRow(number, 1, number))
    reader = RangeReader(store)

    found = reader.read(index, CONTEXT, 0, Selection(), Limits(99, MESSAGE_BYTES_MAX * 9, 1 << 40), reverse=False)

    assert found.through == 30
    assert 1 <= len(reader._recent) <= 8


def test_the_cache_counts_the_objects_of_small_entries_and_not_only_their_bytes(monkeypatch):
    monkeypatch.setattr(range_reader, "RECENT_BYTES_MAX", 200_000)
    store = NodeStore(MemoryEngine())
    store.create_partition(1)
    index = EventIndex(1, store, 0)
    for number in range(1, 2001):
        store.append_entries(1, [entry_of(number, number, places=(0,), count=1)])
        index.positions.add(CONTEXT, PositionRow(number, 1, number))
    reader = RangeReader(store)

    tracemalloc.start()
    try:
        through = reader.read(index, CONTEXT, 0, Selection(), LIMITS, reverse=False).through
        kept_bytes, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()

    assert through == 2000
    assert kept_bytes < 2 * range_reader.RECENT_BYTES_MAX
