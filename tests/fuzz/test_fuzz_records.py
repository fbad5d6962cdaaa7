"""Fuzzing of stored and transmitted structures: entries, records, events, memberships and bootstrap records."""

from typing import Any

import msgpack
import pytest
from fuzzing.stored import BODIES, ODD_RECORDS, PAYLOADS, RECORDS, REFUSALS, RUNS
from fuzzing.strategies import (
    EMPTIES,
    FRAME_OVERHEAD_BYTES,
    NUMBERS,
    RAW_VALUES,
    TEXTS,
    UINT_MAX,
    VALUES,
    full_of,
    mutations,
    nested,
    nested_false_lengths,
    peak_bytes,
    raw_array,
    refusal,
    search,
)
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import astuple

from rewind_cluster.bootstrap import BootstrapRecord
from rewind_cluster.cluster_map import ClusterMap
from rewind_cluster.columns import Events, check_events, pack_events, unpack_columns, unpack_events
from rewind_cluster.entry import HEADER_BYTES, NO_DIGEST, Entry, EntryKind, read_position_and_timestamp
from rewind_cluster.errors import DamagedError, InvalidArgumentError, ProtocolError
from rewind_cluster.lineage import Ancestor, LogEnd, LogReport, OldNode, unpack_report
from rewind_cluster.names import STREAM_BYTES_MAX, check_context_name, check_stream_name, slot
from rewind_cluster.protocol.nodes import NodeInfo
from rewind_cluster.raft.membership import Member, Membership
from rewind_cluster.raft.messages import ReplicaId
from rewind_cluster.records import (
    RecordBatch,
    RecordKind,
    Refusal,
    iterate_body,
    pack_refusal,
    pack_run,
    unpack_record,
    unpack_refusal,
    unpack_run,
)
from rewind_cluster.wire import ENCODER, convert
from rewind_node.formation.bootstrap import check_record
from rewind_node.formation.lineage import SeedReport, Seeds

U32 = st.integers(0, (1 << 32) - 1)
ENTRIES = st.builds(
    Entry.build,
    st.sampled_from(EntryKind),
    term=NUMBERS,
    index=NUMBERS,
    timestamp=NUMBERS,
    previous_digest=st.just(NO_DIGEST) | st.binary(min_size=16, max_size=16),
    body=st.binary(max_size=60),
    context=U32,
    first_position=NUMBERS,
    event_count=U32,
)

# Entries.


@search(300)
@given(ENTRIES)
def test_an_entry_round_trips(entry: Entry) -> None:
    assert Entry.decode(entry.data) == entry
    assert read_position_and_timestamp(entry.data) == (entry.first_position, entry.timestamp)


@search(300)
@given(st.data())
def test_any_corruption_of_an_entry_is_detected(data: st.DataObject) -> None:
    entry = data.draw(ENTRIES)
    damaged = data.draw(st.one_of(st.binary(max_size=200), mutations(st.just(entry.data))))
    if damaged == entry.data:
        return

    with pytest.raises(DamagedError):
        Entry.decode(damaged)


@search(300)
@given(st.data())
def test_any_corruption_of_a_header_is_detected_when_only_the_header_is_read(data: st.DataObject) -> None:
    entry = data.draw(ENTRIES)
    damaged = data.draw(mutations(st.just(entry.data[:HEADER_BYTES])))
    if damaged[:HEADER_BYTES] == entry.data[:HEADER_BYTES]:
        return

    with pytest.raises(DamagedError):
        read_position_and_timestamp(damaged)


# Records.


@search(200)
@given(st.lists(st.one_of(st.tuples(RUNS, st.binary(max_size=9)), REFUSALS), max_size=4))
def test_records_round_trip(written: list[tuple[RecordBatch, bytes] | Refusal]) -> None:
    packed = [pack_refusal(each) if isinstance(each, Refusal) else pack_run(*each) for each in written]

    for records in (iterate_body(b"".join(packed)), map(unpack_record, packed)):
        read = [
            (unpack_run(record.payload), record.events)
            if record.kind == RecordKind.RUN
            else unpack_refusal(record.payload)
            for record in records
        ]
        assert read == written


def check_run(run: RecordBatch) -> None:
    """Assert what everything after `unpack_run` relies on."""
    assert all(type(number) is int and 0 <= number <= UINT_MAX for number in run[:4])
    assert len(run.streams) == len(run.first_versions) == len(run.last_versions) >= run.append_count > 0
    assert run.event_count >= len(run.streams)
    assert sum(run.parts or [1] * len(run.streams)) == len(run.streams)
    for stream, first, last in zip(run.streams, run.first_versions, run.last_versions, strict=True):
        assert len(stream.encode()) <= STREAM_BYTES_MAX
        assert "\0" not in stream
        assert 1 <= first <= last <= UINT_MAX + UINT_MAX


@search(300)
@given(st.one_of(st.binary(max_size=60), mutations(BODIES), st.lists(st.one_of(RECORDS, ODD_RECORDS)).map(b"".join)))
def test_any_body_is_read_to_its_end_or_is_corrupt(body: bytes) -> None:
    end = 0
    try:
        for record in iterate_body(body):
            assert record.offset == end
            end = record.offset + record.length
            (unpack_refusal if record.kind == RecordKind.REFUSAL else unpack_run)(record.payload)
    except DamagedError:
        return

    assert end == len(body)


@search(300)
@given(PAYLOADS)
def test_any_payload_is_a_run_that_can_be_applied_or_is_corrupt(payload: Any) -> None:
    error = refusal(lambda: unpack_run(payload), DamagedError)

    if error is None:
        check_run(unpack_run(payload))


@search(200)
@given(PAYLOADS)
def test_any_payload_is_a_refusal_that_can_be_applied_or_is_corrupt(payload: Any) -> None:
    error = refusal(lambda: unpack_refusal(payload), DamagedError)
    if error is not None:
        return

    read = unpack_refusal(payload)
    assert all(type(number) is int and 0 <= number <= UINT_MAX for number in read[:3])
    assert (type(read.stream), type(read.expected), type(read.actual)) == (str, int, int)


@search(300)
@given(st.one_of(st.binary(max_size=60), mutations(RECORDS), ODD_RECORDS))
def test_any_record_is_read_or_is_corrupt(packed: bytes) -> None:
    try:
        record = unpack_record(packed)
    except DamagedError:
        return

    assert (record.offset, record.length, type(record.kind), type(record.events)) == (0, len(packed), int, bytes)


@search(200)
@given(st.data())
def test_no_corruption_silently_changes_a_record(data: st.DataObject) -> None:
    packed = data.draw(RECORDS)
    whole = unpack_record(packed)
    try:
        damaged = unpack_record(data.draw(mutations(st.just(packed))))
    except DamagedError:
        return

    assert (damaged.payload, damaged.events) == (whole.payload, whole.events)


@pytest.mark.parametrize("payload", [5, None, {}, "a text of ten", b"ten bytes!", [], list(range(9)), {"a": 1}])
def test_a_payload_that_is_no_array_is_corrupt_and_no_internal_error(payload: Any) -> None:
    with pytest.raises(DamagedError):
        unpack_run(payload)
    with pytest.raises(DamagedError):
        unpack_refusal(payload[:5] if isinstance(payload, list) else payload)


def test_a_record_that_is_a_map_is_corrupt() -> None:
    with pytest.raises(DamagedError):
        list(iterate_body(msgpack.packb({"kind": 1})))


@pytest.mark.parametrize("stream", ["a" * 256, "ä" * 128, "€" * 255, "a\0b"])
def test_a_run_of_a_stream_that_no_key_can_hold_is_corrupt(stream: str) -> None:
    with pytest.raises(DamagedError):
        unpack_run([1, 1, 1, 0, ["a", stream], [1, 1], None, None])


@pytest.mark.parametrize("place", range(4))
def test_a_run_with_a_number_below_0_is_corrupt(place: int) -> None:
    payload: list[Any] = [1, 1, 1, 0, ["a"], [1], None, None]
    payload[place] = -1

    with pytest.raises(DamagedError):
        unpack_run(payload)


def test_a_run_whose_versions_overflow_is_corrupt() -> None:
    with pytest.raises(DamagedError):
        unpack_run([1, 1, 1, 0, ["a"], [UINT_MAX], [2], None])


@pytest.mark.parametrize("place", range(3))
def test_a_refusal_with_a_number_below_0_is_corrupt(place: int) -> None:
    payload: list[Any] = [1, 1, 1, "s", -1, 0]
    payload[place] = -1

    with pytest.raises(DamagedError):
        unpack_refusal(payload)


# Events.


@st.composite
def events_of(draw: st.DrawFn) -> Events:
    count = draw(st.integers(1, 3))
    metadata = st.none() | st.just(msgpack.packb({"a": [1, {}]}))
    columns = [
        st.text("abcä", min_size=1, max_size=9),
        st.binary(max_size=9),
        metadata,
    ]
    types, datas, metadatas = (draw(st.lists(column, min_size=count, max_size=count)) for column in columns)
    ids = draw(st.binary(min_size=16 * count, max_size=16 * count))
    return Events(ids, types, datas, draw(st.sampled_from([None, metadatas])))


EVENTS = events_of()


@search(150)
@given(EVENTS)
def test_events_round_trip(events: Events) -> None:
    packed, count = pack_events(events), events.event_count

    assert check_events(packed, count) == 0
    assert unpack_columns(packed, count) == unpack_events(packed) == events


def test_columns_that_a_later_version_adds_are_ignored() -> None:
    events = Events(b"i" * 16, ["T"], [bytes(600)], None)

    assert unpack_columns(msgpack.packb([*events, [1], None]), 1) == events


@st.composite
def odd_columns(draw: st.DrawFn) -> bytes:
    """Draw events with one arbitrary column or item, and with short or long data."""
    columns = [msgpack.packb(b"i" * 16), b"\x91\xa1T", b"\x91" + msgpack.packb(bytes(draw(st.sampled_from([0, 600]))))]
    columns.append(draw(st.sampled_from([b"\x91\xc0", b"\xc0"])))
    place = draw(st.integers(0, 3))
    raw = draw(RAW_VALUES)
    wrapped = b"\xc5" + len(raw).to_bytes(2) + raw if len(raw) < 1 << 16 else raw
    columns[place] = draw(st.sampled_from([raw, b"\x91" + raw, b"\x91" + wrapped]))
    return raw_array(columns)


ANY_EVENTS = st.one_of(st.binary(max_size=60), mutations(EVENTS.map(pack_events)), odd_columns(), RAW_VALUES)


@search(300)
@given(ANY_EVENTS, st.integers(1, 3))
def test_any_events_are_valid_or_are_refused_with_a_short_reason(packed: bytes, count: int) -> None:
    error = refusal(lambda: check_events(packed, count), ProtocolError, InvalidArgumentError)
    if error is not None:
        assert len(error) < 2000
        return

    events = unpack_columns(packed, count)
    assert len(events.ids) == 16 * count == 16 * len(events.types) == 16 * len(events.datas)
    assert events.metadatas is None or len(events.metadatas) == count
    assert all(type(name) is str for name in events.types)
    assert all(type(data) is bytes for data in events.datas)
    assert unpack_columns(packed, count) == unpack_events(packed) == events


@search(200)
@given(ANY_EVENTS, st.integers(1, 3))
def test_any_events_have_the_shape_of_columns_or_are_a_protocol_error(packed: bytes, count: int) -> None:
    error = refusal(lambda: unpack_columns(packed, count), ProtocolError)

    assert error is None or len(error) < 2000
    if error is None:
        events = unpack_columns(packed, count)
        assert all(events.slice(place, place + 1).event_count == 1 for place in range(count))


@search(300)
@given(ANY_EVENTS)
def test_any_stored_events_are_read_or_are_corrupt(packed: bytes) -> None:
    try:
        events = unpack_events(packed)
    except DamagedError:
        return

    assert {type(data) for data in events.datas} == {bytes}
    assert {type(metadata) for metadata in events.metadatas or ()} <= {bytes, type(None)}


@pytest.mark.parametrize("size", [500, 5000, 60_000])
def test_events_with_a_false_huge_length_use_little_memory(size: int) -> None:
    lies = nested_false_lengths(size)
    in_metadata = (b"i" * 16 * 20, ["T"] * 20, [b""] * 20, [lies] * 20)

    def attempt() -> None:
        for packed in (lies, raw_array([lies] * 4), msgpack.packb(in_metadata), raw_array([nested(1020)] * 4)):
            for count in (20, 10_000):
                with pytest.raises((ProtocolError, InvalidArgumentError)):
                    check_events(packed, count)

    assert peak_bytes(attempt) < 100 * size + FRAME_OVERHEAD_BYTES


@pytest.mark.parametrize("item", EMPTIES)
@pytest.mark.parametrize("count", [64, 10_000])
def test_events_of_empty_containers_are_refused_before_they_are_allocated(item: bytes, count: int) -> None:
    """With one container per byte, a few MiB would cost a node seconds and a hundred times their size in memory."""
    packed = full_of(item, count, 1 << 19)

    for events in (packed, raw_array([packed] * 2), raw_array([msgpack.packb(bytes(16 * count)), packed])):
        error: list[str | None] = []
        peak = peak_bytes(
            lambda events=events, error=error: error.append(refusal(lambda: check_events(events, count), ProtocolError))
        )
        assert error != [None]
        assert peak < 4 * len(events) + FRAME_OVERHEAD_BYTES


def test_metadata_of_empty_arrays_uses_little_memory() -> None:
    metadata = b"\x81\xa1k\xdc" + (60_000).to_bytes(2) + b"\x90" * 60_000
    packed = pack_events(Events(b"i" * 16, ["T"], [b""], [metadata]))

    assert peak_bytes(lambda: check_events(packed, 1)) < 12 * len(packed)


# Memberships, nodes, bootstrap records.

MEMBERSHIPS = st.dictionaries(
    st.integers(1, UINT_MAX).map(ReplicaId),
    st.builds(Member, st.text(min_size=1, max_size=9), st.booleans()),
    max_size=4,
).map(Membership)


@search(150)
@given(MEMBERSHIPS)
def test_a_membership_round_trips(membership: Membership) -> None:
    assert Membership.unpack(membership.pack()) == membership


@search(250)
@given(
    st.one_of(
        st.binary(max_size=40),
        RAW_VALUES,
        mutations(MEMBERSHIPS.map(Membership.pack)),
        st.lists(RAW_VALUES, max_size=4).map(raw_array).map(lambda row: raw_array([row])),
    )
)
def test_any_membership_is_valid_or_is_corrupt(packed: bytes) -> None:
    try:
        membership = Membership.unpack(packed)
    except DamagedError:
        return

    assert Membership.unpack(membership.pack()) == membership


ADDRESSES = st.builds(
    lambda host, port: f"{host}:{port}",
    st.sampled_from(["db1", "10.0.0.7", "[::1]", "a-b.c_d"]),
    st.integers(1, 65_535),
)
NODES = st.builds(
    NodeInfo,
    st.text("0123456789abcdef", min_size=1, max_size=32),
    st.text("abc", min_size=1, max_size=9),
    ADDRESSES,
    ADDRESSES,
    ADDRESSES,
    st.dictionaries(st.text(max_size=5), st.text(max_size=5), max_size=2),
)
BOOTSTRAP_RECORDS = st.builds(
    BootstrapRecord,
    st.text("abc", min_size=1),
    st.integers(1, 1024),
    st.integers(1, UINT_MAX),
    st.lists(NODES, min_size=1, max_size=5).map(tuple),
)


@search(150)
@given(BOOTSTRAP_RECORDS)
def test_a_bootstrap_record_round_trips_and_assigns_an_odd_number_of_voters(bootstrap_record: BootstrapRecord) -> None:
    assert BootstrapRecord.unpack(bootstrap_record.pack()) == bootstrap_record

    if len({node.id for node in bootstrap_record.nodes}) == len(bootstrap_record.nodes):
        assert len(bootstrap_record.placement(1).voters) % 2 == 1


@st.composite
def odd_bootstrap_records(draw: st.DrawFn) -> bytes:
    """Draw bootstrap records in which one field, of the record or of a node, is arbitrary."""
    node = [msgpack.packb(value) for value in astuple(draw(NODES))]
    fields = [msgpack.packb(value) for value in ("c", 1, 1)]
    target = draw(st.sampled_from([node, fields]))
    target[draw(st.integers(0, len(target) - 1))] = draw(RAW_VALUES)
    nodes = raw_array([raw_array(node)])
    return raw_array([*fields, draw(st.one_of(st.just(nodes), RAW_VALUES))])


@search(300)
@given(
    st.one_of(
        st.binary(max_size=60),
        mutations(BOOTSTRAP_RECORDS.map(BootstrapRecord.pack)),
        odd_bootstrap_records(),
        RAW_VALUES,
    )
)
def test_any_bootstrap_record_is_valid_or_is_a_protocol_error(packed: bytes) -> None:
    try:
        bootstrap_record = check_record(packed)
    except ProtocolError:
        return

    assert BootstrapRecord.unpack(bootstrap_record.pack()) == bootstrap_record
    assert bootstrap_record.placement(1).voters
    assert bootstrap_record.first_leader(0)


SEED = NodeInfo("id", "n1", "h:1", "h:2", "h:3")
LOG_ENDS = tuple(LogEnd(each, 9, b"9", 90, ((1, 1), (2, 5)), 2, 7, 2, b"7", 70, True, False) for each in (0, 1))
LOG_REPORT = LogReport(
    "old", 1, 3, (Ancestor("older", 0, (5, 5)),), (OldNode("x", "n2", ""),), LOG_ENDS, 1, 0, True, ("n2",), 0, ()
)


def bootstrapped_from(report: LogReport) -> BootstrapRecord | None:
    seeds = Seeds([SeedReport(SEED, report)])
    return None if seeds.blockers() else seeds.with_lineage(BootstrapRecord("new", 16, 3, (SEED,)), 0, 0)


@search(200)
@given(mutations(st.just(ENCODER.encode(LOG_REPORT))) | RAW_VALUES)
def test_any_log_report_is_a_protocol_error_or_blocks_or_gives_a_valid_bootstrap_record(packed: bytes) -> None:
    try:
        report = unpack_report(packed)
    except ProtocolError:
        return

    if report is not None and (bootstrap_record := bootstrapped_from(report)):
        assert check_record(bootstrap_record.pack()) == bootstrap_record


@search(200)
@given(mutations(st.just(bootstrapped_from(LOG_REPORT).pack())))
def test_any_lineage_is_a_protocol_error_or_places_every_partition(packed: bytes) -> None:
    try:
        bootstrap_record = check_record(packed)
    except ProtocolError:
        return

    assert all(bootstrap_record.placement(each).voters for each in range(bootstrap_record.partitions + 1))


@pytest.mark.parametrize(
    "address", ["-a:1", ".:1", "_a:1", "*:1", ":1", "a:", "a:1\n", "a b:1", "a:+1", "é:1", "a:1:2"]
)
def test_a_node_that_no_socket_can_dial_is_a_protocol_error(address: str) -> None:
    with pytest.raises(ProtocolError):
        convert(["id", "name", "h:1", address, "h:3", {}], NodeInfo)


@pytest.mark.parametrize("labels", [{str(number): "" for number in range(33)}, {"a": "x" * 1025}, {"x" * 1025: ""}])
def test_a_node_with_labels_beyond_all_limits_is_a_protocol_error(labels: dict[str, str]) -> None:
    with pytest.raises(ProtocolError):
        convert(["id", "name", "h:1", "h:2", "h:3", labels], NodeInfo)


@search(200)
@given(NUMBERS.filter(bool), st.sampled_from([*RecordKind, 0, 99]), PAYLOADS)  # A log's first index is 1.
def test_any_record_of_partition_0_is_applied_or_is_corrupt(index: int, kind: int, payload: Any) -> None:
    node = NodeInfo("id", "name", "h:1", "h:2", "h:3", {})
    cluster_map = ClusterMap(BootstrapRecord("c", 1, 1, (node,)))
    try:
        cluster_map.apply(index, kind, payload)
    except DamagedError:
        return

    assert RecordKind.CONTEXT <= kind <= RecordKind.RETENTION


# Names.


@search(200)
@given(st.one_of(TEXTS, st.text(max_size=90), VALUES))
def test_any_name_is_accepted_or_refused_with_a_short_reason(name: Any) -> None:
    for check in (check_context_name, check_stream_name):
        error = refusal(lambda check=check: check(name), InvalidArgumentError)

        assert error is None or len(error) < 20_000
        assert error is not None or 0 <= slot(name) <= 0xFFFF
