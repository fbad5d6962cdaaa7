"""A projection's `after_commit`: after the commit, at most once, and without effect on the batch."""

import asyncio
from datetime import UTC, datetime

import pytest
from app_examples.domain import CODEC, LOG, WAIT_S, Added, append, commands_on, logged, record, refuse, stored
from waiting import until

import rewind
from rewind.app import AsyncProjection, Memory, Projection, ProjectionFailed, Timer, sqlite


@pytest.fixture
def database(tmp_path):
    return sqlite(tmp_path / "view.db", LOG)


@pytest.fixture
def make(store, database):
    return lambda hook, apply=record, **options: Projection(
        store, "log", CODEC, database, apply, after_commit=hook, **options
    )


def versions(events):
    return [event.version for event in events]


def test_it_gets_what_the_handler_got_when_others_can_see_it(store, database, make):
    calls, timer = [], Timer("t", datetime(2999, 1, 1, tzinfo=UTC))
    commands_on(store).execute("s", lambda _: [timer, Added(1), Added(2), Added(3)])
    view = make(lambda events: calls.append((versions(events), len(logged(database)))), batch=2)

    view.catch_up()
    commands_on(store).execute("s", lambda _: [Timer.cancel("t")])
    view.catch_up()

    assert calls == [([2], 1), ([3, 4], 3)]


def test_its_failure_is_logged_and_neither_undoes_nor_repeats_a_batch(store, database, make, caplog):
    calls, token = [], append(store, "s", 1, 2).token

    with make(lambda events: refuse(calls.append(versions(events)), "private"), batch=1) as view:
        view.wait_for(token, timeout=WAIT_S)

    assert (calls, logged(database), view.error) == ([[1], [2]], stored(store), None)
    assert caplog.text.count("after_commit of projection 'log' has failed") == 2
    assert "'private'" not in caplog.text


def test_it_does_not_get_what_was_rolled_back(store, make):
    calls = []
    append(store, "s", 1, 2, 3)

    with pytest.raises(ProjectionFailed):
        make(calls.extend, lambda _, value, __: value.n == 3 and refuse()).catch_up()

    assert versions(calls) == [1, 2]


def test_it_does_not_get_what_a_rival_has_committed(store, make):
    calls, rivals = [], []
    append(store, "s", 1, 2, 3)

    make(lambda events: calls.extend(events) or make(rivals.extend).catch_up(), batch=1).catch_up()

    assert (versions(calls), versions(rivals)) == ([1], [2, 3])


@pytest.mark.asyncio
async def test_it_may_be_a_coroutine_that_reads_and_waits_for_its_own_projection(store, url):
    memory, seen, token = Memory(list), [], append(store, "s", 1).token

    async def hook(_):
        await asyncio.sleep(0)
        await view.wait_for(token)
        with memory() as model:
            seen.extend(model)

    async with rewind.connect_async(url) as awaited:
        view = AsyncProjection(awaited, "log", CODEC, memory, lambda tx, value, _: tx.append(value), after_commit=hook)
        await view.catch_up()

    assert seen == [Added(1)]


@pytest.mark.asyncio
async def test_awaiting_a_cancelled_task_is_a_failure_like_any_other(store, url, caplog):
    append(store, "s", 1)

    async def hook(_):
        departed = asyncio.create_task(asyncio.Event().wait())
        departed.cancel()
        await departed

    async with rewind.connect_async(url) as awaited:
        await AsyncProjection(awaited, "log", CODEC, Memory(list), lambda *_: None, after_commit=hook).catch_up()

    assert "after_commit of projection 'log' has failed" in caplog.text


def test_a_projection_that_was_stopped_within_its_block_is_not_running(make):
    with make(None) as view:
        view.stop()

        until(lambda: not view.is_running)


@pytest.mark.parametrize("hook", [asyncio.sleep, "text", lambda _: (yield)], ids=["async", "text", "generator"])
def test_what_could_not_be_called_is_refused(make, hook):
    with pytest.raises(rewind.InvalidArgument, match="after_commit"):
        make(hook)
