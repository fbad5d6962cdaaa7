"""A batch ends after its time, and a stop waits neither for a backlog nor for a database that hangs."""

import asyncio
import os
import signal
import socket
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, nullcontext
from functools import partial

import psycopg
import pytest
import sqlalchemy
from app_examples.domain import CODEC, LOG, WAIT_S, Added, add, append, commands_on, logged, record, stored
from psycopg_pool import ConnectionPool
from sqlalchemy import orm
from sqlalchemy.ext.asyncio import create_async_engine
from waiting import until

import rewind
from rewind import Event
from rewind.app import AsyncProjection, Memory, Projection, Workers, sqlite
from rewind.app.frozen_formats.command_ids import event_ids, key_of
from rewind.app.projections import stopping
from rewind.app.projections.checkpoints.batches import append_ends

WAYS = pytest.mark.parametrize("how", ["with", "run", "workers"])


@pytest.fixture
def database(tmp_path):
    return sqlite(tmp_path / "view.db", LOG)


@pytest.fixture
def make(store, database):
    return lambda apply=record, begin=database, **options: Projection(store, "log", CODEC, begin, apply, **options)


@pytest.fixture
def no_time(monkeypatch):
    """Let each handler's call use up the time of its batch, and that of a stop."""
    monkeypatch.setattr(stopping, "BATCH_S", 0)
    monkeypatch.setattr(stopping, "FINISH_S", 0)


@pytest.fixture
def impatient(monkeypatch):
    monkeypatch.setattr(stopping, "STUCK_S", 0.2)
    monkeypatch.setattr(stopping, "WATCH_S", 0.01)


@contextmanager
def running(view, how):
    """Run a projection in another thread, and require its end after a stop."""
    owner = Workers(view) if how == "workers" else view
    may_end, thread = threading.Event(), ThreadPoolExecutor(1)

    def in_block():
        with view:
            may_end.wait()

    ended = thread.submit(in_block if how == "with" else owner.run)
    try:
        yield
    finally:
        owner.stop()
        may_end.set()
        thread.shutdown(wait=False)
        ended.result(WAIT_S)


@pytest.mark.usefixtures("no_time")
@pytest.mark.parametrize("ordered", [True, False])
def test_a_batch_whose_time_is_over_ends_with_an_append(store, database, make, ordered):
    sizes = []
    for n in range(6):
        store.append_many([(f"{{{n}}}{side}", [CODEC.encode(Added(1))], rewind.ANY) for side in "ab"])
        commands_on(store).execute("s", add(1, 2, 3))

    make(ordered=ordered, after_commit=lambda events: sizes.append(len(events))).catch_up()

    assert (sorted(sizes), logged(database)) == ([2] * 6 + [3] * 6, stored(store))


@pytest.mark.parametrize(("streams", "ends"), [("ssssssss", {2, 5, 6, 8}), ("ssssssst", {8})])
def test_a_shared_append_may_end_beside_a_command_with_a_key(streams, ends):
    ids = [None, None, *event_ids(key_of("a"), 3), *event_ids(key_of("b"), 1), None, None]
    events = [
        Event(stream, n, "A", b"", n, n, 1, each.bytes if each else bytes(16), None)
        for n, (stream, each) in enumerate(zip(streams, ids, strict=True), 1)
    ]

    assert append_ends(events) == ends


@pytest.mark.usefixtures("no_time")
def test_a_stop_rolls_a_slow_append_back_and_the_next_run_applies_it(store, database, make):
    calls = []
    append(store, "s", 1, 2)
    append(store, "s", 3, 4, 5)

    def apply(tx, value, event):
        record(tx, value, event)
        calls.append(value.n)
        if calls == [1, 2, 3]:
            view.stop()

    (view := make(apply)).run()
    assert (calls, len(logged(database)), view.error) == ([1, 2, 3], 2, None)
    view.catch_up()

    assert logged(database) == stored(store)


@pytest.mark.usefixtures("no_time")
def test_a_memory_that_is_stopped_within_a_slow_append_shows_no_half_of_it(store, make):
    append(store, "s", 1, 2)
    view = make(lambda model, value, _: model.append(value.n) or view.stop(), memory := Memory(list))

    view.run()

    with pytest.raises(rewind.InvalidArgument, match="interrupted in a batch"), memory():
        pass


@pytest.mark.usefixtures("impatient")
def test_a_stop_waits_for_a_slow_handler(store, database, make, monkeypatch, caplog):
    has_begun = threading.Event()
    monkeypatch.setattr("rewind.app.projections.checkpoints.transactions.SqlTransactions.may_hang", True)

    def apply(*arguments):
        has_begun.set()
        until(lambda: view._runner.is_stopping)
        end_s = stopping.now_s() + 2 * stopping.STUCK_S
        until(lambda: stopping.now_s() > end_s)
        monkeypatch.setattr(stopping, "STUCK_S", WAIT_S)
        record(*arguments)

    append(store, "s", 1)
    with make(apply) as view:
        assert has_begun.wait(WAIT_S)

    assert (logged(database), caplog.messages) == ([("s", 1)], [])


@pytest.mark.usefixtures("impatient")
def test_a_runner_that_was_left_behind_applies_nothing_when_it_wakes(store, database, make, monkeypatch):
    monkeypatch.setattr("rewind.app.projections.checkpoints.transactions.SqlTransactions.may_hang", True)
    answers, stuck = threading.Event(), []

    def begin():
        if not answers.is_set():
            stuck.append(threading.current_thread())
            answers.wait(WAIT_S)
        return database()

    answers.set()
    with make(begin=begin):
        answers.clear()
        append(store, "s", 1)
        until(lambda: stuck)
    answers.set()

    until(lambda: not stuck[0].is_alive())
    assert logged(database) == []


@pytest.mark.slow
@pytest.mark.usefixtures("impatient")
@WAYS
def test_a_start_stops_although_its_database_never_answers(make, caplog, how):
    threads = []

    def begin():
        threads.append(threading.current_thread())
        return psycopg.connect(host="127.0.0.1", port=port)

    with socket.create_server(("127.0.0.1", 0)) as silent:
        port = silent.getsockname()[1]
        with running(make(begin=begin), how):
            until(lambda: threads)
        assert threads[0].is_alive()

    until(lambda: not any(each.is_alive() for each in threads))
    assert "stops without waiting for its database" in caplog.text


@contextmanager
def freezing():
    """Yield a function for a handler that stops its server process, and the list of such processes."""
    frozen = []

    def freeze(pid):
        os.kill(pid, signal.SIGSTOP)
        frozen.append(pid)

    try:
        yield freeze, frozen
    finally:
        for pid in frozen:
            os.kill(pid, signal.SIGCONT)


@pytest.mark.slow
@pytest.mark.usefixtures("impatient")
@pytest.mark.parametrize("driver", ["pool", "session"])
@WAYS
def test_a_batch_stops_although_its_server_stands_still(store, server, how, driver):
    def apply(tx, *_):
        statement = "SELECT pg_backend_pid()"
        freeze(tx.execute(statement if driver == "pool" else sqlalchemy.text(statement)).fetchone()[0])

    engine = sqlalchemy.create_engine(server.replace(":", "+psycopg:", 1), poolclass=sqlalchemy.NullPool)
    append(store, "s", 1)
    with ConnectionPool(server, min_size=2) if driver == "pool" else nullcontext() as pool:
        begin = pool.connection if pool else orm.sessionmaker(engine).begin
        view = partial(Projection, store, f"{how} {driver}", CODEC, begin)
        with freezing() as (freeze, frozen), running(view(apply), how):
            until(lambda: frozen)

        view(lambda *_: frozen.append("again")).catch_up()

    assert frozen[1:] == ["again"]


@pytest.mark.slow
@pytest.mark.usefixtures("impatient")
@pytest.mark.parametrize("driver", ["psycopg", "asyncpg"])
def test_a_task_stops_although_its_server_stands_still(store, url, server, caplog, driver):
    async def apply(tx, *_):
        freeze(tx.info.backend_pid if driver == "psycopg" else await tx.scalar(sqlalchemy.func.pg_backend_pid()))

    async def main():
        begin = partial(psycopg.AsyncConnection.connect, server)
        if driver == "asyncpg":
            begin = create_async_engine(server.replace(":", "+asyncpg:", 1), poolclass=sqlalchemy.NullPool).begin
        async with rewind.connect_async(url) as own, AsyncProjection(own, f"task {driver}", CODEC, begin, apply):
            await asyncio.to_thread(until, lambda: frozen)

    append(store, "s", 1)
    with freezing() as (freeze, frozen):
        asyncio.run(main())

    assert "stops without waiting for its database" in caplog.text
