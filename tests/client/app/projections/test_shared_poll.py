"""Concurrent calls of `wait_for` share their reads of the database."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, contextmanager
from unittest.mock import Mock

import pytest
from app_examples.domain import CODEC, LOG, WAIT_S, append, logged, record
from waiting import until

import rewind
from rewind.app import AsyncProjection, Projection, sqlite
from rewind.app.projections import shared_poll

CALLERS = 20


@pytest.fixture
def database(store, tmp_path, monkeypatch):
    monkeypatch.setattr(shared_poll, "STUCK_S", WAIT_S)
    database = sqlite(tmp_path / "view.db", LOG)
    Projection(store, "log", CODEC, database, record).catch_up()
    return database


@pytest.mark.asyncio
async def test_tasks_share_each_read_and_outlive_a_cancelled_reader(store, url, database):
    token, reads, is_reading = append(store, "s", 1).token, [], asyncio.Event()
    Projection(store, "log", CODEC, database, record).catch_up()

    @asynccontextmanager
    async def begin():
        reads.append(1)
        if len(reads) == 1:
            is_reading.set()
            await asyncio.Future()
        with database() as tx:
            yield tx

    async with rewind.connect_async(url) as awaited:
        view = AsyncProjection(awaited, "log", CODEC, begin, record)
        first, *others = [asyncio.create_task(view.wait_for(token, timeout=WAIT_S)) for _ in range(CALLERS)]
        await is_reading.wait()
        first.cancel()
        await asyncio.gather(*others)

    assert len(reads) == 2


def test_threads_use_one_connection_at_a_time(store, database):
    token, active, counts = append(store, "s", 1).token, [], []

    @contextmanager
    def begin():
        active.append(1)
        counts.append(len(active))
        with database() as tx:
            yield tx
        active.pop()

    view = Projection(store, "log", CODEC, begin, record)
    with ThreadPoolExecutor(CALLERS) as pool:
        waits = [pool.submit(view.wait_for, token, timeout=WAIT_S) for _ in range(CALLERS)]
        until(lambda: len(counts) > CALLERS)
        Projection(store, "log", CODEC, database, record).catch_up()

    assert ({wait.result() for wait in waits}, max(counts)) == ({None}, 1)


def test_a_reading_from_before_the_call_does_not_count(store, database):
    token, view = append(store, "s", 1).token, Projection(store, "log", CODEC, database, record)
    view.catch_up()
    view.wait_for(token)

    view.rebuild(lambda tx: tx.execute("DELETE FROM log"))

    with pytest.raises(rewind.DeadlineExceeded):
        view.wait_for(token, timeout=0.01)


def test_a_commit_of_the_runner_in_this_process_needs_no_read(store, database, monkeypatch):
    monkeypatch.setattr(shared_poll, "RUNNER_WAIT_S", WAIT_S)
    threads = set()

    def begin():
        threads.add(threading.current_thread().name)
        return database()

    def record_when_awaited(*arguments):
        until(lambda: view._runner.access.shared_poll._waiters)
        record(*arguments)

    with Projection(store, "log", CODEC, begin, record_when_awaited) as view:
        until(lambda: view._runner.access.shared_poll.runner_at is not None)
        threads.clear()
        view.wait_for(append(store, "s", 1).token, timeout=WAIT_S)

        assert (logged(database), threads) == ([("s", 1)], {"rewind log"})


@pytest.mark.asyncio
async def test_tasks_learn_of_the_runners_commit_without_a_read_and_outlive_a_cancelled_one(url, database, monkeypatch):
    monkeypatch.setattr(shared_poll, "RUNNER_WAIT_S", WAIT_S)
    is_applying, may_record = asyncio.Event(), asyncio.Event()

    async def apply(*arguments):
        is_applying.set()
        await may_record.wait()
        record(*arguments)

    async with rewind.connect_async(url) as own, AsyncProjection(own, "log", CODEC, database, apply) as view:
        token = (await append(own, "s", 1)).token
        await is_applying.wait()
        monkeypatch.setattr(view._runner.access.shared_poll, "record", read := Mock())
        cancelled, *callers = (asyncio.create_task(view.wait_for(token, timeout=WAIT_S)) for _ in range(CALLERS))
        await own.version("s")
        cancelled.cancel()
        assert not any(each.done() for each in callers)
        may_record.set()
        await asyncio.gather(*callers)

        assert (logged(database), read.called, view._runner.access.shared_poll._waiters) == ([("s", 1)], False, {})


def test_a_commit_from_before_the_call_does_not_count(store, database):
    may_record = threading.Event()

    with Projection(store, "log", CODEC, database, lambda *each: may_record.wait(WAIT_S) and record(*each)) as view:
        may_record.set()
        view.wait_for(token := append(store, "s", 1).token, timeout=WAIT_S)
        may_record.clear()
        view.rebuild(lambda tx: tx.execute("DELETE FROM log"))

        with pytest.raises(rewind.DeadlineExceeded):
            view.wait_for(token, timeout=0.01)
        may_record.set()


def test_a_read_that_hangs_holds_nobody_up_for_long(store, database, monkeypatch):
    token, hangs, may_end = append(store, "s", 1).token, threading.Event(), threading.Event()
    Projection(store, "log", CODEC, database, record).catch_up()

    def begin():
        if not hangs.is_set():
            hangs.set()
            may_end.wait(2 * WAIT_S)
        return database()

    view = Projection(store, "log", CODEC, begin, record)
    with ThreadPoolExecutor(1) as pool:
        stuck = pool.submit(view.wait_for, token, timeout=2 * WAIT_S)
        try:
            hangs.wait(WAIT_S)
            with pytest.raises(rewind.DeadlineExceeded, match="a pool of its own"):
                view.wait_for(token, timeout=0.01)
            monkeypatch.setattr(shared_poll, "STUCK_S", 0)
            view.wait_for(token, timeout=WAIT_S)
            assert not stuck.done()
        finally:
            may_end.set()
