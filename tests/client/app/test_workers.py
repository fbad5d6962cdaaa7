"""One owner of several workers, and the lag of each kind."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta

import pytest
from app_examples.domain import CODEC, Added, RefusedError, add, append, commands_on, evolve, refuse, ring
from waiting import until

import rewind
from rewind import InvalidArgument
from rewind.app import (
    AsyncCommands,
    AsyncEffects,
    AsyncProjection,
    AsyncReactor,
    AsyncTimers,
    AsyncWorkers,
    Effects,
    Memory,
    Projection,
    ProjectionFailed,
    Reactor,
    Timer,
    Timers,
    Workers,
    settle,
    workers,
)

HOUR, NONE = timedelta(hours=1), timedelta(0)
NAMES = ["view", "copy", "mail", "$timers s"]


def ignore(*_):
    pass


def one_of_each(store, commands, kinds=(Projection, Reactor, Effects, Timers)):
    return (
        kinds[0](store, "view", CODEC, Memory(list), ignore, prefix="s"),
        kinds[1](commands, "copy", CODEC, lambda *_: {"target": add(1)}, prefix="s", after=None),
        kinds[2](store, "mail", CODEC, ignore, prefix="s", after=None),
        kinds[3](commands, {"t": ring}, prefix="s"),
    )


def overdue(_):
    return [Added(1), Timer("t", datetime.now(UTC) - HOUR)]


def test_each_lag_is_the_age_of_the_oldest_work_and_leaves_out_other_streams(store):
    commands = commands_on(store)
    workers = Workers(*one_of_each(store, commands))
    append(store, "other", 1)
    assert workers.lags() == dict.fromkeys(NAMES, NONE)

    commands.execute("s", overdue)
    *of_events, of_timers = workers.lags().values()
    assert all(NONE < each < HOUR for each in of_events)
    assert HOUR < of_timers < 2 * HOUR

    settle(*workers)
    append(store, "other", 2)
    commands.execute("s", lambda _: [Timer.after("t", timedelta(minutes=1))])
    settle(*workers)
    append(store, "other", 3)
    assert workers.lags() == dict.fromkeys(NAMES, NONE)


def test_a_timer_that_waits_for_its_retry_is_overdue(store):
    commands = commands_on(store)
    commands.execute("s1", overdue)
    with Timers(commands, {"t": refuse}, prefix="s") as timers:
        until(lambda: timers.pending()[0].failures)
        commands.execute("s2", lambda _: [Timer.after("t", timedelta(milliseconds=500))])

        assert timers.lag() > HOUR


def test_a_group_that_will_begin_now_has_no_lag_and_a_failing_event_keeps_it_growing(store):
    append(store, "s", 1)
    effects = Effects(store, "e", CODEC, refuse, after=rewind.NOW)
    assert effects.lag() == NONE

    with effects:
        append(store, "s", 2)
        until(lambda: isinstance(effects.error, RefusedError))
        assert NONE < effects.lag() < effects.lag()


def test_a_block_runs_all_and_can_be_entered_again_after_a_late_stop(store):
    commands = commands_on(store)
    workers = Workers(*one_of_each(store, commands))
    for _ in range(2):
        with workers:
            commands.execute("s", overdue)
            until(lambda: not any(workers.lags().values()))
            assert workers.is_running
        workers.stop()
        assert not any(each.is_running for each in workers)

    assert store.version("target") == 4


def test_all_are_stopped_before_the_end_waits_for_any(store):
    append(store, "s", 1)
    view, is_called = Projection(store, "view", CODEC, Memory(list), ignore), threading.Event()

    def wait_for_the_view(*_):
        is_called.set()
        until(lambda: not view.is_running)

    with Workers(view, Effects(store, "e", CODEC, wait_for_the_view, after=None)):
        until(is_called.is_set)

    assert store.group_status("e").lag == 0


def test_a_worker_that_cannot_start_stops_those_before_it(store):
    first, second = (Effects(store, name, CODEC, ignore, after=None) for name in "ab")
    with second, pytest.raises(InvalidArgument, match="already running"), Workers(first, second):
        pass

    assert not first.is_running


def test_run_ends_at_a_stop_and_raises_the_error_that_ends_one_worker(store):
    workers = Workers(
        Effects(store, "e", CODEC, ignore, after=None), Projection(store, "v", CODEC, Memory(list), refuse)
    )
    workers.stop()
    workers.run()
    with ThreadPoolExecutor(1) as pool:
        running = pool.submit(workers.run)
        until(lambda: workers.is_running)
        append(store, "s", 1)

        with pytest.raises(ProjectionFailed):
            running.result()

    assert not any(each.is_running for each in workers)


def test_ctrl_c_does_not_wait_for_a_call_that_is_stuck(store, monkeypatch):
    append(store, "s", 1)
    is_called, may_end = threading.Event(), threading.Event()
    effects = Effects(store, "e", CODEC, lambda *_: (is_called.set(), may_end.wait()), after=None)

    async def interrupted(_):
        until(is_called.is_set)
        raise KeyboardInterrupt

    monkeypatch.setattr(Workers, "_wait_for_end", interrupted)
    monkeypatch.setattr("rewind.app.workers.GRACE_US", 1)
    with pytest.raises(KeyboardInterrupt):
        Workers(effects).run()

    may_end.set()
    until(lambda: not effects.is_running)


def test_a_cancellation_does_not_wait_for_calls_that_are_stuck(store, url, monkeypatch):
    append(store, "s", 1)
    monkeypatch.setattr("rewind.app.base.background.GRACE_US", 1)

    async def run():
        async with rewind.connect_async(url) as own:
            called = asyncio.Barrier(3)

            async def stuck(*_):
                await called.wait()
                await asyncio.Event().wait()

            workers = AsyncWorkers(*(AsyncEffects(own, name, CODEC, stuck, after=None) for name in "ab"))
            task = asyncio.create_task(workers.run())
            await called.wait()
            task.cancel()
            await asyncio.wait([task])
            assert (task.cancelled(), any(each.is_running for each in workers)) == (True, False)

    asyncio.run(run())


def test_workers_of_asyncio_run_until_a_stop_or_a_cancellation(url):
    async def run():
        async with rewind.connect_async(url) as store:
            commands = AsyncCommands(store, CODEC, list, evolve)
            kinds = AsyncProjection, AsyncReactor, AsyncEffects, AsyncTimers
            workers = AsyncWorkers(*one_of_each(store, commands, kinds))
            for is_cancelled in (False, True):
                await commands.execute("s", overdue)
                assert all((await workers.lags()).values())
                task = asyncio.create_task(workers.run())
                while any((await workers.lags()).values()) or not workers.is_running:
                    assert not task.done()
                (task.cancel if is_cancelled else workers.stop)()
                await asyncio.wait([task])
                assert (task.cancelled(), any(each.is_running for each in workers)) == (is_cancelled, False)
            with pytest.raises(InvalidArgument, match="AsyncWorkers for those of asyncio"):
                Workers(*workers)

    asyncio.run(run())


def test_a_new_group_gets_what_an_earlier_worker_writes_at_once(store, monkeypatch):
    commands, mailed, start = commands_on(store), [], workers.start_thread
    commands.start("s", [Timer.after("t", NONE)])
    effects = Effects(store, "mail", CODEC, lambda value, *_: mailed.append(value.name), after=rewind.NOW)

    def start_after_the_timer(worker, **options):
        until(lambda: worker is not effects or store.version("s") > 1)
        start(worker, **options)

    monkeypatch.setattr(workers, "start_thread", start_after_the_timer)
    with Workers(Timers(commands, {"t": ring}, prefix="s"), effects):
        until(lambda: effects.lag() == NONE)

    assert mailed == ["t"]


def test_two_workers_with_one_name_are_refused_unless_they_are_copies(store):
    def named_mail(perform):
        return Effects(store, "mail", CODEC, perform, after=None)

    with pytest.raises(InvalidArgument, match="share the name 'mail'"), Workers(named_mail(ignore), named_mail(refuse)):
        pass
    with Workers(named_mail(ignore), named_mail(ignore)) as copies:
        assert copies.is_running
