"""`apply_many` gets each series of ordinary events, and a failure in a series is still blamed on its event."""

import asyncio
from contextlib import contextmanager
from dataclasses import make_dataclass
from functools import partial

import psycopg
import pytest
import sqlalchemy
from app_examples.domain import CODEC, LOG, WAIT_S, Added, RefusedError, append, logged, record, refuse, stored
from manual import block
from sqlalchemy import orm

import rewind
from rewind import InvalidArgument, NewEvent
from rewind.app import (
    AsyncProjection,
    Codec,
    Memory,
    Projection,
    ProjectionFailed,
    UndecodableEvent,
    settle,
    settle_async,
    sqlite,
)
from rewind.app.projections import backlogs
from rewind.app.projections.checkpoints import batches


@pytest.fixture
def database(tmp_path):
    return sqlite(tmp_path / "view.db", LOG)


@pytest.fixture
def make(store, database):
    def make(apply_many, apply=refuse, begin=database, codec=CODEC, **options):
        return Projection(store, "log", codec, begin, apply, apply_many=apply_many, **options)

    return make


def record_many(tx, items):
    for value, event in items:
        record(tx, value, event)


def numbers_in(items):
    return [value.n for value, _ in items]


@pytest.mark.parametrize("in_memory", [False, True])
def test_deletions_come_to_apply_between_the_series(store, database, make, in_memory):
    append(store, "s", 1, 2, 3)
    store.erase("s", [1])
    store.append("s", [CODEC.encode(Added(5)), NewEvent("$timers", b"{}"), CODEC.encode(Added(7))])
    calls, committed, begin = [], [], Memory(list) if in_memory else database

    def note_many(_, items):
        calls.append(numbers_in(items))
        items.clear()

    make(note_many, lambda _, it, __: calls.append(type(it).__name__), begin, after_commit=committed.extend).catch_up()

    assert calls == ["Erased", [2, 3], "Tombstone", [5, 7]]
    assert [event.version for event in committed] == [1, 2, 3, 4, 5, 7]


def test_each_part_of_a_split_event_is_an_item(store, make):
    codec, items = Codec(Added, old={"Pair": lambda data: [Added(n) for n in data["both"]]}), []
    store.append("s", NewEvent("Pair", b'{"both":[1,2]}'))

    make(lambda _, given: items.extend(given), codec=codec).catch_up()

    assert [(value.n, event.version) for value, event in items] == [(1, 1), (2, 1)]


@pytest.mark.parametrize(
    ("options", "bulk_s", "fits", "largest"),
    [({}, 1e9, 5000, 2000), ({"batch": 500}, 1e9, 5000, 500), ({}, 0, 5000, 500), ({}, 1e9, 500, 500)],
    ids=["quick", "given", "slow", "too large"],
)
def test_only_the_default_batch_grows_and_only_while_its_calls_go_well(
    store, make, monkeypatch, options, bulk_s, fits, largest
):
    monkeypatch.setattr(batches, "BULK_S", bulk_s)
    monkeypatch.setattr("rewind.app.projections.projection_worker.BULK_EVENTS_MAX", 2000)
    sizes = []
    for _ in range(40):
        append(store, "s", *range(100))

    make(lambda _, items: sizes.append(len(items)) if len(items) <= fits else refuse(), **options).catch_up()

    assert (sum(sizes), largest - 100 <= max(sizes) <= largest, sizes[-1] > 1) == (4000, True, True)


def test_an_event_that_cannot_be_read_comes_after_the_series_before_it(store, database, make):
    store.append("s", [CODEC.encode(Added(1)), NewEvent("Unknown", b"{}"), CODEC.encode(Added(3))])

    with pytest.raises(ProjectionFailed) as caught:
        make(record_many).catch_up()

    assert (type(caught.value.__cause__), logged(database)) == (UndecodableEvent, [("s", 1)])


def test_a_series_that_fails_only_as_a_whole_stays_in_one_transaction_and_draws_a_warning(store, make, caplog):
    sizes = []
    for _ in range(2):
        append(store, "s", 918273645, 2, 3)

    def once_for_each_row(_, items):  # as PostgreSQL's INSERT ... ON CONFLICT DO UPDATE
        if len(items) > 1:
            refuse(items)

    make(once_for_each_row, batch=3, after_commit=lambda events: sizes.append(len(events))).catch_up()

    [warning] = caplog.messages
    assert (sizes, "RefusedError" in warning, "918273645" in warning) == ([3, 3], True, False)


def test_a_failure_in_memory_names_its_series(store, make):
    append(store, "s", 1, 2, 3)

    with pytest.raises(ProjectionFailed, match=r"event 1 of stream 's', or at a later one .* up to event 3"):
        make(refuse, begin=Memory(list)).catch_up()


def test_the_upsert_of_the_manual_is_right_with_several_events_of_one_stream(store, make, tmp_path):
    paid, totals = make_dataclass("Paid", [("cents", int)]), "CREATE TABLE totals (id PRIMARY KEY, cents)"
    codec, database, page = Codec(paid | Added), sqlite(tmp_path / "sales.db", totals), {"Paid": paid}
    exec(block("projections-bulk"), page)  # noqa: S102 - our own

    for _ in range(2):
        store.append("s", [codec.encode(each) for each in (paid(1), Added(2), paid(3))])
        store.append("t", codec.encode(paid(5)))
        settle(make(page["show_many"], begin=database, codec=codec))

    with database() as tx:
        assert tx.execute("SELECT * FROM totals ORDER BY id").fetchall() == [("s", 8), ("t", 10)]


@pytest.mark.parametrize("is_async", [False, True])
def test_settle_raises_the_error_of_a_series_that_fails_only_as_a_whole(store, url, database, make, is_async):
    def once_for_each_row(tx, items):
        record_many(tx, items) if len(items) == 1 else refuse()

    async def main():
        async with rewind.connect_async(url) as own:
            await settle_async(AsyncProjection(own, "log", CODEC, database, refuse, apply_many=once_for_each_row))

    append(store, "s", 1, 2)

    with pytest.raises(RefusedError, match="fails for several events, but not for each alone"):
        asyncio.run(main()) if is_async else settle(make(once_for_each_row))


@pytest.mark.parametrize("how", ["catch_up", "with"])
def test_large_events_come_in_short_series_of_whole_appends_and_few_are_read_ahead(store, make, monkeypatch, how):
    for module, name, size in (batches, "BATCH", 50_000), (backlogs, "BATCH", 50_000), (backlogs, "STEP", 20_000):
        monkeypatch.setattr(module, f"{name}_BYTES", size)
    sizes, held, add = [], [], backlogs.SerialBacklog.add
    monkeypatch.setattr(backlogs.SerialBacklog, "add", lambda own, new: add(own, new) or held.append(len([*own])))
    large = NewEvent("Added", b'{"n": 1}' + b" " * 10_000)
    tokens = [store.append("s", [large] * 3).token for _ in range(20)]
    view = make(lambda _, items: sizes.append(len(items)))

    if how == "catch_up":
        view.catch_up()
    else:
        with view:
            view.wait_for(tokens, timeout=WAIT_S)

    assert (sum(sizes), set(sizes) <= {3, 6}, max(held) <= 8) == (60, True, True)


def test_a_series_ends_with_the_first_append_after_the_limit_in_bytes(store, make, monkeypatch):
    monkeypatch.setattr(batches, "BATCH_BYTES", 50_000)
    sizes = []
    for _ in range(5):
        store.append("s", [NewEvent("Added", b'{"n": 1}' + b" " * 10_000)] * 3)

    make(lambda _, items: sizes.append(len(items))).catch_up()

    assert sizes == [6, 6, 3]


def test_a_function_that_would_not_run_is_refused(make):
    async def awaited(*_):
        pass

    for function, text in (awaited, "use AsyncProjection"), (lambda *_: (yield), "without `yield`"):
        with pytest.raises(InvalidArgument, match=text):
            make(function)


@pytest.mark.asyncio
async def test_it_may_be_asynchronous(store, url, database):
    async def record_later(tx, items):
        record_many(tx, items)

    append(store, "s", 1, 2)

    async with rewind.connect_async(url) as own:
        await AsyncProjection(own, "log", CODEC, database, refuse, apply_many=record_later).catch_up()

    assert logged(database) == stored(store)


class Row(orm.declarative_base()):
    __tablename__ = "log"
    n = orm.mapped_column(sqlalchemy.Integer, primary_key=True)


def copy(tx, items):
    with tx.cursor().copy("COPY log FROM STDIN") as rows:
        for value, _ in items:
            rows.write_row([value.n])


def execute_many(tx, items):
    tx.cursor().executemany("INSERT INTO log VALUES (%s)", [[value.n] for value, _ in items])


@pytest.mark.slow
@pytest.mark.parametrize("way", ["copy", "executemany", "pipeline", "session"])
def test_postgresql_refuses_one_row_of_a_bulk_statement(store, server, make, way):
    @contextmanager
    def pipelined():
        with connect() as connection, connection.pipeline():
            yield connection

    connect = partial(psycopg.connect, server)
    engine = sqlalchemy.create_engine(server.replace(":", "+psycopg:", 1), poolclass=sqlalchemy.NullPool)
    begin, apply_many = {
        "copy": (connect, copy),
        "executemany": (connect, execute_many),
        "pipeline": (pipelined, execute_many),
        "session": (orm.sessionmaker(engine).begin, lambda tx, items: tx.add_all(Row(n=it.n) for it, _ in items)),
    }[way]
    with connect() as tx:
        tx.execute("DROP SCHEMA public CASCADE; CREATE SCHEMA public; CREATE TABLE log (n int CHECK (n > 0))")
    append(store, "s", 1, 2, 3, -4, 5)

    with pytest.raises(ProjectionFailed, match="event 4 of"):
        make(apply_many, begin=begin).catch_up()

    with connect() as tx:
        assert tx.execute("SELECT n FROM log ORDER BY n").fetchall() == [(1,), (2,), (3,)]
