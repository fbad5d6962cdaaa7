"""`EventTable` in DuckDB, Polars and pandas."""

import json
from datetime import timedelta

import duckdb
import msgpack
import pandas as pd
import polars as pl
import pyarrow as pa
import pytest
from hypothesis import example, given
from hypothesis import strategies as st
from waiting import until

import rewind
from rewind import Event, NewEvent, arrow
from rewind.arrow import EventTable
from rewind_node.core import retention

JSON_PARTS = rb'{ } [ ] , : " "a" \ \u d800 dc00 0000 0 1 - + . e E 999 true null NaN / *'.split()
OTHER_PARTS = [b" ", b"\n", b"\0", b"\x0c", b"\x7f", b"\xff", b"\xc3\xa9", b"\xef\xbb\xbf", b"\xed\xa0\x80"]
FRAGMENTS = st.lists(st.sampled_from(JSON_PARTS + OTHER_PARTS), max_size=6).map(b"".join)
VALUES = st.recursive(st.none() | st.floats() | st.integers() | st.text(), st.lists, max_leaves=4)
DATA = FRAGMENTS | FRAGMENTS.map(lambda text: b'"%b"' % text) | VALUES.map(lambda value: json.dumps(value).encode())


def numbered(count, size=0):
    return [NewEvent("Counted", b"%*d" % (size, number)) for number in range(1, count + 1)]


def column(table, name):
    return pa.table(table)[name].to_pylist()


@pytest.fixture(scope="module")
def database():
    with duckdb.connect(config={"autoinstall_known_extensions": False}) as connection:
        yield connection


def test_each_column_holds_what_the_event_has(store):
    store.append("a", [NewEvent("T", data, metadata={"by": [1.5]}) for data in (b'{ "n": 1}', b"\xff", b"", b"4")])
    store.erase("a", [4])

    table = EventTable(store)

    for name in ("stream", "version", "type", "id", "time", "timestamp", "partition", "position", "erased"):
        assert column(table, name) == [getattr(event, name) for event in store.read("a")]
    assert column(table, "data") == ['{ "n": 1}', None, None, None, '{"versions":[4]}']
    assert column(table, "data_bytes") == [None, b"\xff", b"", None, None]
    assert list(map(json.loads, column(table, "metadata"))) == [event.metadata for event in store.read("a")]


def test_metadata_that_json_cannot_represent_is_null_and_timestamps_outlast_2041():
    batch = arrow._record_batch([Event("a", 1, "T", b"", 2**63, 1, 1, bytes(16), msgpack.packb({"raw": b"\xff"}))])

    assert (column(batch, "metadata"), column(batch, "timestamp")) == ([None], [2**63])


@pytest.mark.parametrize("count", [0, arrow.BATCH_EVENTS_MAX + 1])
@pytest.mark.parametrize("frame", [pl.DataFrame, pd.DataFrame.from_arrow], ids=["polars", "pandas"])
def test_a_data_frame_gets_all_events(store, frame, count):
    if count:
        store.append("a", numbered(count))

    assert list(frame(EventTable(store))["version"]) == list(range(1, count + 1))


@pytest.mark.parametrize("ordered", [False, True])
@pytest.mark.parametrize("streams", [None, ["a", "b"]])
def test_all_scans_end_at_one_cut_and_the_checkpoint_continues_there(store, database, ordered, streams):
    store = store.with_context(store.create_context("own", ordered).name)
    last = store.append("a", numbered(3))
    database.register("events", table := EventTable(store, streams))

    store.append("b", numbered(1))

    assert database.execute("select count(*) from events a, events b").fetchall() == [(9,)]
    assert table.until == last.timestamp
    assert column(EventTable(store, after=table.checkpoint), "stream") == ["b"]


def test_a_scan_is_lazy_and_its_batches_are_bounded_in_bytes(store):
    for _ in range(10):
        store.append("a", numbered(1, size=1_000_000))
    table = EventTable(store)

    reader = pa.RecordBatchReader.from_stream(table)

    assert table.events_read == 0
    assert reader.read_next_batch().num_rows == table.events_read == 5


def test_lists_are_copied_and_repeats_dropped(store):
    store.append("a", numbered(1))
    store.append("ab", NewEvent("Other", b""))

    tables = EventTable(store, streams=iter(["a", "a"])), EventTable(store, types=iter(["Counted", "Counted"]))

    assert [column(table, "stream") for table in tables * 2] == [["a"]] * 4


@pytest.mark.parametrize(
    "keywords",
    [
        *({name: value} for name in ("streams", "types", "tags") for value in ("a", [], [""], 1)),
        *(
            {"streams": ["a"], name: value}
            for name, value in (("types", ["T"]), ("tags", ["t"]), ("prefix", "a"), ("after", 0))
        ),
        {"prefix": 1},
        {"after": "nowhere"},
        {"until": "today"},
        {"store": "rewind://"},
    ],
    ids=str,
)
def test_the_constructor_refuses_invalid_arguments(store, keywords):
    with pytest.raises(rewind.InvalidArgument):
        EventTable(**{"store": store, **keywords})


def test_a_failed_scan_raises_in_each_consumer_and_keeps_its_error(store, database, monkeypatch):
    store.append("a", numbered(arrow.BATCH_EVENTS_MAX))
    table, error = EventTable(store), rewind.ProtocolError("a NUL: \0")

    def failing(**_):
        yield from store.read("a")
        raise error

    monkeypatch.setattr(store, "read_all", failing)

    for consume in (
        pl.DataFrame,
        pd.DataFrame.from_arrow,
        lambda each: database.from_arrow(each).max("version").fetchall(),
    ):
        with pytest.raises(Exception, match="ProtocolError: a NUL"):
            consume(table)
    assert table.error is error


@pytest.mark.parametrize("streams", [None, ["a", "absent"]])
def test_the_later_tombstones_are_those_after_the_cut(store, streams):
    store.append("a", numbered(2))
    store.erase("a", [1])
    table = EventTable(store, streams)
    assert list(table.later_tombstones()) == []

    store.delete_stream("a")

    assert [event.type for event in table.later_tombstones()] == ["$deleted"]


@pytest.fixture
def begun_scan(store):
    """Return a table of a long stream, and a scan of it that has read one batch."""
    for _ in range(20):
        store.append("a", numbered(1000))
    reader = pa.RecordBatchReader.from_stream(table := EventTable(store, ["a"]))
    reader.read_next_batch()
    return table, reader


def test_a_scan_of_a_stream_skips_what_is_truncated_meanwhile(store, begun_scan):
    store.truncate_stream("a", before=19_999)

    *earlier, one, other = column(begun_scan[1], "version")

    assert (one, other) == (19_999, 20_000)
    assert earlier == list(range(2049, 2049 + len(earlier)))
    assert len(earlier) < 10_000


def test_a_scan_of_a_stream_fails_at_events_that_expire_meanwhile(store, begun_scan, monkeypatch):
    monkeypatch.setattr(retention, "STEP_US", 100_000)
    store.set_retention("default", max_age=timedelta(milliseconds=1))
    until(lambda: store.version("a") == 0)

    with pytest.raises(pa.ArrowException, match="EventsDeleted"):
        begun_scan[1].read_all()


def test_events_that_are_due_to_expire_are_not_passed_over_after_a_checkpoint(store, monkeypatch):
    monkeypatch.setattr(retention, "STEP_US", 3600 * 10**6)
    checkpoint = EventTable(store).checkpoint
    store.append("a", numbered(3))
    store.set_retention("default", max_age=timedelta(milliseconds=1))
    until(lambda: not list(store.read_all()))

    assert column(EventTable(store, after=checkpoint), "version") == [1, 2, 3]


@given(st.lists(DATA, min_size=5))
@example([rb'"\ud800"', rb'"\udc00"', b"1e999", b"9" * 5000, b"[" * 500 + b"]" * 500, b"[" * 50_000 + b"]" * 50_000])
def test_duckdb_accepts_all_data_that_is_classed_as_json(database, datas):
    batch = arrow._record_batch([Event("a", 1, "T", data, 1, 1, 1, bytes(16), None) for data in datas])
    database.register("fuzzed", pa.table(batch))

    found = database.execute("select coalesce(encode(data), data_bytes), json(data) from fuzzed").fetchall()

    assert [data for data, _ in found] == datas


def test_events_that_are_not_json_draw_one_warning(store, caplog):
    store.append("a", [NewEvent("T", data) for data in (b"1", b"", b"NaN")])
    table = EventTable(store)

    assert column(table, "data") == column(table, "data") == ["1", None, None]

    assert (table.data_not_json, ["not JSON" in text for text in caplog.messages]) == (1, [True])
