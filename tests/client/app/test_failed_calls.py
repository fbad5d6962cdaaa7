"""What a worker holds open is bounded by its concurrency, however many events have failed."""

import asyncio
import gc
import threading
import weakref
from contextlib import contextmanager, nullcontext, suppress
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace
from unittest.mock import Mock

import psycopg
import pytest
from app_examples.domain import CODEC, RefusedError, append, commands_on
from waiting import until, until_async

import rewind
from rewind.app import (
    AsyncCommands,
    AsyncEffects,
    AsyncReactor,
    AsyncTimers,
    Effects,
    Memory,
    Pause,
    Projection,
    Reactor,
    Timer,
    Timers,
    sqlite,
)
from rewind.app.base import ended_threads, runtimes
from rewind.app.base.ended_threads import ANCHOR, Anchor, EndedThreads
from rewind.app.base.kept_errors import KeptErrors
from rewind.app.base.pools import Threads
from rewind.app.reactors import actions, reactor_worker, throttle
from rewind.app.timers import timer_worker

LATER = datetime.now(UTC) + timedelta(days=1)


@pytest.fixture(autouse=True)
def without_collector(monkeypatch):
    """Leave all collections to the worker, and make them quick."""
    monkeypatch.setattr(reactor_worker, "retry_pause_s", lambda _: 300)
    monkeypatch.setattr(EndedThreads, "_due_us", 0)
    monkeypatch.setattr(EndedThreads, "_took_us", 0)
    gc.disable()
    gc.freeze()
    yield
    gc.unfreeze()
    gc.enable()


class Connection:
    pass


class Database:
    """Counts the connections that have not been freed. Each thread has one."""

    def __init__(self):
        self.open, self.peak, self.calls, self._local = weakref.WeakSet(), 0, [], threading.local()

    def connect(self):
        self.open.add(connection := Connection())
        self.peak = max(self.peak, len(self.open))
        return connection

    def of_thread(self):
        if not hasattr(self._local, "connection"):
            self._local.connection = self.connect()
        self.calls.append(None)
        return self._local.connection


def in_frame(_connection):
    raise RefusedError


def in_attribute(connection):
    raise RefusedError(connection)


def in_error_cycle(_connection):
    error = RefusedError()
    raise error


def in_own_cycle(connection):
    connection.cursor = SimpleNamespace(connection=connection)
    raise RefusedError


def in_old_cycle(connection):
    gc.collect(1)
    in_own_cycle(connection)


def in_pause(_connection):
    pause = Pause(0)
    raise pause


def fill(store, count):
    for number in range(count):
        append(store, f"s-{number}", 1)


@pytest.mark.parametrize("concurrency", [1, 4])
@pytest.mark.parametrize("fail", [in_error_cycle, in_frame, in_attribute, in_own_cycle, in_old_cycle, in_pause])
def test_failed_effects_keep_a_bounded_number_of_connections(store, monkeypatch, fail, concurrency):
    monkeypatch.setattr(throttle, "PAUSE_MIN_S", 0)
    fill(store, 30)
    database = Database()

    with Effects(store, "w", CODEC, lambda *_: fail(database.of_thread()), after=None, concurrency=concurrency):
        until(lambda: len(database.calls) >= 30)

    assert database.peak <= 2 * concurrency + 2


def test_failed_reactions_keep_a_bounded_number_of_connections(store):
    fill(store, 5 * actions.CONCURRENCY)
    database = Database()

    with Reactor(commands_on(store), "w", CODEC, lambda *_: in_own_cycle(database.of_thread()), after=None):
        until(lambda: len(database.calls) == 5 * actions.CONCURRENCY)

    assert database.peak <= 2 * actions.CONCURRENCY + 2


def test_failed_timers_keep_a_bounded_number_of_connections_and_still_show_their_errors(store, monkeypatch):
    monkeypatch.setattr(runtimes, "CONCURRENCY", 2)
    monkeypatch.setattr(timer_worker, "CONCURRENCY", 2)
    monkeypatch.setattr(timer_worker, "ROUND_TIMERS", 2)  # The count must go on from round to round.
    commands, database = commands_on(store), Database()
    for number in range(30):
        commands.execute(f"s-{number}", lambda _: [Timer.after("t", timedelta(hours=1))])
    timers = Timers(commands, {"t": lambda *_: in_error_cycle(database.of_thread())}, prefix="s-")

    timers.fire_due(LATER)

    assert database.peak <= 2 * 2 + timer_worker.ORIGINAL_ERRORS_MAX
    assert [type(each.error) for each in timers.pending()] == [RefusedError] * 30


@pytest.mark.asyncio
@pytest.mark.parametrize("is_traced", [False, True])
@pytest.mark.parametrize("kind", ["effect", "reactor", "timer"])
async def test_with_asyncio_only_the_last_errors_are_left_without_a_collection(
    store, url, monkeypatch, kind, is_traced
):
    monkeypatch.setattr(runtimes.Asyncio, "open_span", staticmethod(nullcontext) if is_traced else None)
    database = Database()

    def fail(*_):
        database.calls.append(None)
        in_frame(database.connect())

    async with await rewind.connect_async(url) as other:
        commands = AsyncCommands(other, CODEC, list, lambda state, _: state, speculative=True)
        if kind == "timer":
            for number in range(20):
                await commands.execute(f"s-{number}", lambda _: [Timer.after("t", timedelta(hours=1))])
            await (timers := AsyncTimers(commands, {"t": fail}, prefix="s-")).fire_due(LATER)
            assert (len(database.open), len(await timers.pending())) == (timer_worker.ORIGINAL_ERRORS_MAX, 20)
            return
        fill(store, 20)
        worker = AsyncEffects(other, "w", CODEC, fail, after=None)
        if kind == "reactor":
            worker = AsyncReactor(commands, "w", CODEC, lambda _, event: {f"t{event.stream}": fail}, after=None)
        async with worker:
            await until_async(lambda: len(database.calls) >= 20 and len(database.open) == 1)


def test_failed_reads_of_a_checkpoint_keep_no_connections(store):
    token, database = append(store, "s", 1).token, Database()

    @contextmanager
    def begin():
        yield in_frame(database.of_thread())

    view = Projection(store, "view", CODEC, begin, print)
    while len(database.calls) < 20:
        with pytest.raises(rewind.DeadlineExceeded):
            view.wait_for(token, timeout=0.02)
        with pytest.raises(rewind.Unavailable):
            view.lag()

    assert database.peak <= 3


def test_a_failing_projection_keeps_no_connections(store, tmp_path, monkeypatch):
    monkeypatch.setattr("rewind.app.projections.runner.RETRY_MAX_S", 0)
    monkeypatch.setattr("rewind.app.projections.following.POLL_S", 0.001)
    monkeypatch.setattr("rewind.app.projections.runner.POLL_S", 0.001)
    append(store, "s", 1)
    database = Database()

    def fail(*_):
        database.calls.append(None)
        in_frame(database.connect())

    with Projection(store, "view", CODEC, sqlite(tmp_path / "view"), fail):
        until(lambda: len(database.calls) >= 10)

    assert database.peak <= 2


def test_an_ended_projection_keeps_only_the_last_caller_that_got_its_error(store, monkeypatch):
    token, database = append(store, "s", 1).token, Database()
    view = Projection(store, "view", CODEC, Memory(list), print)
    monkeypatch.setattr(store, "subscribe", Mock(side_effect=rewind.AccessDenied("revoked")))
    with pytest.raises(rewind.AccessDenied):
        view.run()

    def request(_connection):
        with suppress(rewind.AccessDenied):
            view.wait_for(token)

    for _ in range(5):
        request(database.connect())

    assert len(database.open) == 1


def test_a_worker_holds_nothing_once_the_outage_is_over(store, monkeypatch):
    monkeypatch.setattr(reactor_worker, "retry_pause_s", lambda _: 0)
    append(store, "s", 1)
    database, failures, done = Database(), [in_frame, lambda _: throw(Pause(0))], []

    def throw(error):
        try:
            raise error
        finally:
            del error

    def perform(*_):
        connection = database.connect()
        return failures.pop()(connection) if failures else done.append(None)

    with Effects(store, "w", CODEC, perform, after=None):
        until(lambda: done and not database.open)


def test_errors_that_the_application_keeps_are_not_changed_and_stop_no_worker(store):
    fill(store, 10)
    errors = []

    def perform(_value, event, _key):
        errors.append(RefusedError(event.stream))
        raise errors[-1]

    with Effects(store, "w", CODEC, perform, after=None, concurrency=1) as effects:
        until(lambda: len(errors) == 10 and effects.error is errors[-1])

    for error in errors:
        last = error.__traceback__
        while last.tb_next:
            last = last.tb_next
        assert (vars(error), last.tb_frame.f_locals["event"].stream) == ({}, *error.args)


@pytest.mark.asyncio
async def test_a_task_that_passes_on_an_error_lives_on(store, url):
    fill(store, 3)
    outbox, refused = asyncio.Queue(), []

    async def sender():
        while True:
            done = await outbox.get()
            try:
                in_frame(refused.append(done))
            except RefusedError as error:
                done.set_exception(error)

    async def perform(*_):
        outbox.put_nowait(done := asyncio.get_running_loop().create_future())
        await done

    task = asyncio.create_task(sender())
    async with (
        await rewind.connect_async(url) as other,
        AsyncEffects(other, "w", CODEC, perform, after=None, concurrency=1),
    ):
        await until_async(lambda: len(refused) == 3 or task.done())

    assert task.cancel()


class OwnArgumentsError(Exception):
    def __init__(self, *, status):
        super().__init__(f"status {status}")
        self.status = status


@pytest.mark.parametrize(
    ("error", "kind"),
    [
        (OwnArgumentsError(status=503), OwnArgumentsError),
        (ConnectionRefusedError(111, "refused"), ConnectionRefusedError),
        (FileNotFoundError(2, "missing", "secret"), rewind.RewindError),
        (RefusedError(["secret"]), rewind.RewindError),
        (rewind.Overloaded(["busy"]), rewind.Unavailable),
    ],
)
def test_an_older_error_is_copied_if_it_is_plain_and_else_described_without_its_message(error, kind):
    errors = KeptErrors(originals=1, limit=2)

    for key, each in enumerate([RefusedError(), error, newest := RefusedError()]):
        errors.put(key, each)

    copy = errors.get(1)
    assert (errors.get(0), type(copy), copy is error, errors.last()) == (None, kind, False, newest)
    if kind is type(error):
        assert (str(copy), vars(error).items() <= vars(copy).items()) == (str(error), True)
    assert "secret" not in str(copy)


def end_threads(ended, count):
    for _ in range(count):
        (thread := threading.Thread(target=lambda: ended.add_current(Anchor()))).start()
        thread.join()


@pytest.mark.parametrize("collected", [0, 1, 2])
@pytest.mark.parametrize("survived", [None, 0, 1])
def test_a_collection_that_frees_an_anchor_frees_the_garbage_of_all_calls_of_its_thread(survived, collected):
    database, anchors, ended = Database(), [], EndedThreads(1)
    pool = Threads(1, runtimes.run_blocking, ended)

    async def connect():
        connection = database.of_thread()
        connection.cursor = SimpleNamespace(connection=connection)
        if survived is not None:
            gc.collect(survived)

    async def fail():
        anchors.append(weakref.ref(ANCHOR.get()))
        return True

    pool.submit(connect)
    pool.submit(fail)
    runtimes.run_blocking(pool.wait())
    runtimes.run_blocking(pool.close())
    ended.make_room(bool)  # It waits for the thread's end.
    assert (bool(anchors[0]()), len(database.open)) == (True, 1)

    gc.collect(collected)

    assert anchors[0]() or not database.open
    assert not anchors[0]() or collected < 2


@pytest.mark.parametrize("kind", ["effect", "timer"])
def test_an_anchor_lives_as_long_as_the_error_of_its_call(store, monkeypatch, kind):
    monkeypatch.setattr(EndedThreads, "add_current", lambda *_: None)  # It would keep the anchor too.
    errors, anchors, commands = [], [], commands_on(store)

    def fail(*_):
        anchors.append(weakref.ref(ANCHOR.get()))
        errors.append(RefusedError())
        raise errors[-1]

    if kind == "timer":
        commands.execute("s", lambda _: [Timer.after("t", timedelta(hours=1))])
        Timers(commands, {"t": fail}, prefix="s").fire_due(LATER)
    else:
        fill(store, 1)
        with Effects(store, "w", CODEC, fail, after=None):
            until(lambda: errors)
    until(lambda: "rewind-app" not in [thread.name for thread in threading.enumerate()])

    gc.collect()
    assert anchors[0]()

    errors.clear()
    gc.collect()
    assert not anchors[0]()


def test_young_objects_need_no_full_collection():
    ended, before = EndedThreads(2), gc.get_stats()[2]["collections"]

    for _ in range(5):
        end_threads(ended, 3)
        ended.make_room(bool)

    assert gc.get_stats()[2]["collections"] == before


@pytest.mark.parametrize(("paused_s", "period_s"), [(0, 3), (3600, 3601 + 2 * ended_threads.SLOWDOWN_MAX)])
def test_full_collections_take_a_third_of_the_time_unless_the_process_was_paused(monkeypatch, paused_s, period_s):
    clock = SimpleNamespace(us=0, began=[])

    def collect(generation=2):
        if generation == 2:
            clock.began.append(clock.us)
            clock.us += (1 + paused_s) * 1_000_000
        gc.collect(generation)

    def sleep(seconds):
        clock.us += int(seconds * 1e6)

    monkeypatch.setattr(ended_threads, "now_us", lambda: clock.us)
    monkeypatch.setattr(ended_threads, "gc", SimpleNamespace(collect=collect))
    monkeypatch.setattr(ended_threads, "time", SimpleNamespace(sleep=sleep, thread_time=lambda: len(clock.began)))

    for _ in range(3):
        end_threads(ended := EndedThreads(1), 2)
        gc.collect(1)  # The anchors become old.
        ended.make_room(bool)

    assert clock.began == [number * period_s * 1_000_000 for number in range(3)]


@pytest.mark.parametrize("has_freed_the_anchors", [False, True])
def test_there_is_no_room_while_the_collection_of_another_thread_closes_connections(monkeypatch, has_freed_the_anchors):
    is_closing, may_close, ended, anchor = threading.Event(), threading.Event(), EndedThreads(1), Anchor()

    class Slow(Anchor):
        def __del__(self):
            is_closing.set()
            may_close.wait()

    anchor.cycle = anchor
    ended._anchors = [weakref.ref(anchor)] * 2
    anchor = None if has_freed_the_anchors else anchor
    slow = Slow()
    slow.cycle, slow = slow, None
    (collector := threading.Thread(target=gc.collect)).start()
    is_closing.wait()
    clock = SimpleNamespace(sleep=lambda _: (may_close.set(), collector.join()), thread_time=float)
    monkeypatch.setattr(ended_threads, "time", clock)

    ended.make_room(bool)

    has_waited = may_close.is_set()
    may_close.set()
    assert has_waited


def test_a_connection_that_hangs_while_it_closes_stops_no_worker(store, monkeypatch):
    monkeypatch.setattr(ended_threads, "ENDING_MAX_S", 0.01)
    fill(store, 3)
    local, may_close, calls = threading.local(), threading.Event(), []

    class Hanging:
        def __del__(self):
            may_close.wait()

    def perform(*_):
        calls.append(None)
        if len(calls) == 1:
            local.connection = Hanging()
            raise RefusedError

    with Effects(store, "w", CODEC, perform, after=None, concurrency=1):
        try:
            until(lambda: len(calls) == 3)
        finally:
            may_close.set()


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:.*was deleted while still open:ResourceWarning")
def test_an_outage_of_a_service_leaves_postgresql_to_others(store, server):
    fill(store, 150)  # The server takes 100 connections.
    local, backends = threading.local(), []

    def perform(*_):
        if not hasattr(local, "connection"):
            local.connection = psycopg.connect(server, autocommit=True)
        cursor = local.connection.execute("SELECT count(*) FROM pg_stat_activity WHERE backend_type = 'client backend'")
        backends.append(cursor.fetchone()[0])
        in_error_cycle(cursor)

    with Effects(store, "w", CODEC, perform, after=None, concurrency=4):
        until(lambda: len(backends) == 150)
    gc.collect()

    # The server needs a moment to notice that a connection was closed.
    assert sorted(backends)[len(backends) // 2] <= 2 * 4 + 2
