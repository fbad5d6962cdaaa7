"""Fuzzing of applying: any entry with valid checksums yields a storable state or raises `DamagedError`.

Only a faulty leader or a forger writes invalid entries, and they must not crash the replicas that hold them.
"""

import tempfile
from pathlib import Path
from typing import Any

import pytest
from fuzzing.stored import ANY_BODIES, COLUMN, GROUP_RECORDS
from fuzzing.strategies import NUMBERS, UINT_MAX, VALUES, search
from hypothesis import given
from hypothesis import strategies as st
from node_storage.engines import LmdbMachine

from rewind_cluster.bootstrap import BootstrapRecord
from rewind_cluster.cluster_map import ClusterMap
from rewind_cluster.entry import NO_DIGEST, Entry, EntryKind
from rewind_cluster.errors import DamagedError
from rewind_cluster.protocol.nodes import NodeInfo
from rewind_cluster.records import RecordBatch, RecordKind, Refusal, pack_record, pack_refusal, pack_run
from rewind_node.network.clients import Outbox
from rewind_node.partition.appends.uncommitted_state import UncommittedState
from rewind_node.partition.applied.applying import SLICE_ROWS, EventIndex
from rewind_node.storage.engine.memory_engine import MemoryEngine
from rewind_node.storage.log.store import NodeStore, PositionRow

SMALL = st.integers(0, 3)
BELOW_0 = st.integers(-3, -1)
SESSIONS = st.sampled_from([1, 1, 1, 2, UINT_MAX])  # session 1 exists
NAMES = st.one_of(
    st.sampled_from(["a", "b", "ü", "a" * 255, "a" * 256, "ä" * 128, "\U0010ffff" * 200, "a\0b", ""]),
    st.text(max_size=3),
)
MARKS = st.dictionaries(NAMES, SMALL | NUMBERS, max_size=2)
MARK_FIELDS = st.one_of(
    st.tuples(SESSIONS, NUMBERS, NUMBERS, MARKS), st.tuples(SESSIONS | BELOW_0, VALUES, VALUES, MARKS | VALUES)
)
VERSIONS = st.sampled_from([*[1] * 8, 2, 0, UINT_MAX])
ODD_VALUES, ODD_COLUMNS = BELOW_0 | VALUES, BELOW_0 | COLUMN


@st.composite
def bodies(draw: st.DrawFn) -> tuple[bytes, int]:
    """Draw a body that fits its entry, and how many events it holds; a field can hold an arbitrary value."""
    packed, place = [], 0
    for _ in range(draw(st.integers(1, 3))):
        match draw(
            st.sampled_from(["run", "odd run", "odd run", "refusal", "odd refusal", "session", "group", "mark"])
        ):
            case "mark":
                packed.append(pack_record(RecordKind.MARK, draw(MARK_FIELDS)))
            case "group":
                packed.append(draw(GROUP_RECORDS))
            case "session":
                packed.append(pack_record(RecordKind.SESSION, ()))
            case "refusal" | "odd refusal" as kind:
                fields: list[Any] = [*draw(st.tuples(SESSIONS, NUMBERS, NUMBERS, NAMES, st.integers(-1, 5), NUMBERS))]
                if kind == "odd refusal":
                    fields[draw(st.integers(0, 5))] = draw(ODD_VALUES)
                packed.append(pack_refusal(Refusal(*fields)))
            case kind:
                length = draw(st.integers(1, 3))
                streams = draw(st.lists(NAMES, min_size=length, max_size=length))
                versions = draw(st.lists(VERSIONS, min_size=length, max_size=length))
                counts = draw(st.none() | st.lists(st.integers(1, 3), min_size=length, max_size=length))
                fields = [draw(SESSIONS), draw(NUMBERS), draw(NUMBERS), place, streams, versions, counts, None]
                if kind == "odd run":
                    fields[draw(st.integers(0, 7))] = draw(ODD_COLUMNS)
                place += length if counts is None else sum(counts)
                packed.append(pack_run(RecordBatch(*fields), draw(st.binary(max_size=5))))
    return b"".join(packed), place


BODIES = st.one_of(bodies(), bodies(), bodies(), st.tuples(ANY_BODIES, SMALL))


@st.composite
def committed(draw: st.DrawFn) -> Entry:
    body, count = draw(BODIES)
    return Entry.build(
        EntryKind.RECORDS,
        term=1,
        index=1,
        timestamp=draw(st.integers(0, 1 << 62)),
        previous_digest=NO_DIGEST,
        body=body,
        context=draw(st.one_of(st.just(1), st.integers(0, (1 << 32) - 1))),
        first_position=draw(st.sampled_from([*[1] * 8, 0, 2, UINT_MAX])),
        event_count=count,
    )


GROUP_BODIES = st.lists(GROUP_RECORDS, min_size=1, max_size=12).map(b"".join)


@search(300)
@given(GROUP_BODIES)
def test_any_group_records_yield_a_state_that_survives_a_restart_or_are_corrupt(body: bytes) -> None:
    store = NodeStore(MemoryEngine())
    index = EventIndex(1, store, 0)
    index.positions.add(1, PositionRow(1, 3, 1))
    records = Entry.build(
        EntryKind.RECORDS, term=1, index=1, timestamp=1, previous_digest=NO_DIGEST, body=body, context=0
    )
    try:
        applied = index.apply(records)
        keep(index, store)
    except DamagedError:
        return

    assert len(applied.groups) > 0
    kept = EventIndex(1, store, index.checkpointed).groups
    for group in index.groups.names(1):
        state = index.groups.find(1, group)
        assert state == kept.find(1, group)
        assert state is not None
        assert state.checkpoint <= 3
        assert all(not state.is_settled(position) for position in state.failed)
        assert all(state.is_settled(position) for position in state.parked)


def keep(index: EventIndex, store: NodeStore) -> None:
    """Take a checkpoint of all that has been applied, and read it as a restart does."""
    index.begin_checkpoint()
    while index.checkpointing:
        index.write_checkpoint(SLICE_ROWS)
    store.commit()
    assert EventIndex(1, store, index.checkpointed).marks.of(1) == index.marks.of(1)


@search(300)
@given(committed())
def test_any_entry_yields_a_storable_state_or_is_corrupt(entry: Entry) -> None:
    store = NodeStore(MemoryEngine())
    index = EventIndex(1, store, 0)
    index.sessions.opened(1)
    try:
        applied = index.apply(entry)
        keep(index, store)
    except DamagedError:
        return

    for run in applied.runs:
        for stream in run.streams:
            assert index.head(entry.context, stream) >= 1
    for outcome in applied.outcomes:
        assert outcome is None or outcome.last_sequence >= outcome.first_sequence


@search(60)
@given(committed())
def test_no_entry_fails_lmdb(entry: Entry) -> None:
    with tempfile.TemporaryDirectory() as directory:
        machine = LmdbMachine(Path(directory), 1 << 20)
        try:
            store = NodeStore(machine.engine)
            index = EventIndex(1, store, 0)
            index.sessions.opened(1)
            index.apply(entry)
            keep(index, store)
        except DamagedError:
            return
        finally:
            machine.stop()


@search(200)
@given(committed())
def test_any_entry_can_be_added_to_the_uncommitted_state_or_is_corrupt(entry: Entry) -> None:
    index = EventIndex(1, NodeStore(MemoryEngine()), 0)
    index.sessions.opened(1)
    try:
        overlay = UncommittedState(index, [entry])
    except DamagedError:
        return
    assert overlay.tail_bytes == len(entry.data)
    try:
        overlay.apply(entry, Outbox({}))
    except DamagedError:
        return

    assert overlay.tail_bytes == 0


@pytest.mark.parametrize("number", [0, -1, 1 << 32, UINT_MAX])
def test_a_context_whose_number_no_key_could_hold_is_corrupt(number: int) -> None:
    node = NodeInfo("id", "name", "h:1", "h:2", "h:3", {})

    with pytest.raises(DamagedError):
        ClusterMap(BootstrapRecord("c", 1, 1, (node,))).apply(1, RecordKind.CONTEXT, [number, "name", None])


@pytest.mark.parametrize("count", [2, 1 << 32, 1 << 63])
def test_a_part_with_more_events_than_its_entry_is_corrupt(count: int) -> None:
    run = RecordBatch(1, 1, 1, 0, ["s"], [1], [count], None)
    body = pack_run(run, b"")
    entry = Entry.build(
        EntryKind.RECORDS,
        term=1,
        index=1,
        timestamp=1,
        previous_digest=NO_DIGEST,
        body=body,
        context=1,
        first_position=1,
        event_count=1,
    )

    with pytest.raises(DamagedError, match="its header says 1"):
        EventIndex(1, NodeStore(MemoryEngine()), 0).apply(entry)
