"""Timers: set, replaced, cancelled, failing, and with wrong clocks and indexes."""

import asyncio
import threading
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace
from zoneinfo import ZoneInfo

import pytest
from app_examples.domain import CODEC, Added, Rang, commands_on, evolve, refuse, ring
from freezegun import freeze_time
from waiting import until

import rewind
from rewind import InvalidArgument, NewEvent
from rewind.app import AsyncCommands, AsyncTimers, PendingTimer, Timer, Timers
from rewind.app.projections.databases import SqliteFile
from rewind.app.timers import timer_worker

AT = datetime(2999, 1, 1, tzinfo=UTC)
SECOND = timedelta(seconds=1)
TICK = timedelta(microseconds=1)


@pytest.fixture
def put(store):
    commands = commands_on(store, partial=True)
    return lambda stream, *decision: commands.execute(stream, lambda _: decision)


@pytest.fixture
def make(store, tmp_path):
    def make(file="timers.db", **handlers):
        return Timers(commands_on(store, partial=True), {"t": ring} | handlers, tmp_path / file, prefix="")

    return make


def fired(store):
    return sorted(CODEC.decode(event).name for event in store.read_all(types=["Rang"]))


@pytest.mark.slow
def test_the_last_setting_fires_once_and_not_early(store, put, make):
    one, other = make(), make("other.db")
    put("s", Timer("t:kept", AT), Timer("t:moved", AT), Timer("t:cancelled", AT))
    assert len(other.pending()) == 3
    put("s", Timer("t:moved", AT + SECOND), Timer.cancel("t:cancelled"))

    assert put("s", Timer.cancel("never set")).first_version is None
    assert one.pending(limit=1) == [PendingTimer("s", "t:kept", AT, 0)]
    assert [one.fire_due(at) for at in (AT - TICK, AT, AT + SECOND)] == [0, 1, 1]
    assert (other.fire_due(AT + SECOND), other.pending(), fired(store)) == (0, [], ["t:kept", "t:moved"])


@pytest.mark.parametrize("change", [Timer.cancel("t"), Timer("t", AT + SECOND)])
def test_a_change_during_the_handler_wins(store, put, make, change):
    put("s", Timer("t", AT))

    assert make(t=lambda *arguments: put("s", change) and ring(*arguments)).fire_due(AT) == 0
    assert fired(store) == []


@pytest.mark.slow
@pytest.mark.parametrize("handlers", [{}, {"bad": refuse}, {"bad": lambda _, timer: [timer]}])
def test_a_failing_timer_is_retried_with_growing_pauses_while_others_fire(store, put, make, handlers, caplog):
    put("s", Timer("bad", AT), Timer("t", AT))
    timers, now = make(**handlers), AT

    for failures, pause in enumerate((1, 2, 4, 8, 16, 32, 64, 128, 256, 300), 1):
        timers.fire_due(now)
        now += pause * SECOND
        timers.fire_due(now - TICK)
        assert timers.pending("s") == [PendingTimer("s", "bad", AT, failures)]

    assert "timer 'bad' of stream 's'" in caplog.text
    assert (make(bad=ring).fire_due(now), fired(store)) == (1, ["bad", "t"])


def test_a_timer_can_repeat(put, make):
    put("s", Timer("t", AT))

    assert make(t=lambda _, timer: [Timer("t", timer.at + SECOND)]).fire_due(AT + 3 * SECOND) == 4


@pytest.mark.slow
def test_only_a_real_deletion_of_the_last_list_cancels_timers(store, put, make):
    for stream in ("deleted", "erased", "imitated"):
        put(stream, Timer("t", AT))
    make().pending()
    store.delete_stream("deleted")
    store.erase("erased", [1])
    store.append("imitated", NewEvent("$deleted", b"{}"))
    store.append("malformed", NewEvent("$timers", b'{"t":"soon"}'))

    assert make().pending() == make("new.db").pending() == [PendingTimer("imitated", "t", AT, 0)]


def test_keep_carries_only_the_pending_timers_over_a_truncation(store, put, make):
    put("s", Timer("t:1", AT), Timer("t:2", AT + SECOND))
    make().fire_due(AT)

    store.truncate_stream("s", put("s", Added(1), Timer.keep()).first_version)

    assert (make("new.db").fire_due(AT + SECOND), fired(store)) == (1, ["t:2"])


@pytest.mark.slow
def test_a_foreign_or_lost_index_is_rebuilt(memory, put, make, tmp_path):
    with rewind.connect(memory.url) as foreign:
        commands_on(foreign).execute("foreign", lambda _: [Timer("t", AT)])
        Timers(commands_on(foreign), {}, tmp_path / "timers.db", prefix="").pending()
    put("s", Timer("t", AT))
    timers = make()

    assert [each.stream for each in timers.pending()] == ["s"]
    (tmp_path / "timers.db").unlink()
    assert timers.fire_due(AT) == 1


@pytest.mark.slow
def test_a_running_worker_survives_the_loss_of_its_index(store, put, make, tmp_path):
    with make():
        for number in (1, 2):
            put("s", Timer("t", datetime.now(UTC)))
            until(lambda number=number: len(fired(store)) == number)
            for file in tmp_path.iterdir():
                file.unlink(missing_ok=True)


@pytest.mark.slow
def test_a_worker_whose_clock_is_ahead_fires_nothing_early(store, put, make, monkeypatch):
    monkeypatch.setattr(timer_worker, "datetime", SimpleNamespace(now=lambda zone: datetime.now(zone) + 7200 * SECOND))
    now = datetime.now(UTC)
    put("s", Timer("t:soon", now + SECOND), Timer("t:later", now + 3600 * SECOND), Timer("t:old", AT.replace(year=1)))

    with make():
        until(lambda: "t:soon" in fired(store))

    assert fired(store) == ["t:old", "t:soon"]
    assert all(event.time >= CODEC.decode(event).at for event in store.read_all(types=["Rang"]))


def test_the_repeated_hour_of_a_time_zone_is_told_apart(put, make):
    first = datetime(2030, 10, 27, 2, 30, tzinfo=ZoneInfo("Europe/Berlin"))
    put("s", Timer("t:1", first), Timer("t:2", first.replace(fold=1)))

    assert [make().fire_due(first.replace(fold=fold)) for fold in (0, 1)] == [1, 1]


@pytest.mark.slow
def test_timers_work_in_frozen_time(put, make):
    with freeze_time("2020-01-01", ignore=["rewind_node"]):
        now = datetime.now(UTC)
        put("s", Rang("set", now), Timer("t", now))

        assert make().fire_due(now) == 1


def test_mistakes_are_refused(put, make, tmp_path):
    (tmp_path / "notes").write_text("This file is no database.")
    for mistake in (
        lambda: Timer("t", AT.replace(tzinfo=None)),
        lambda: Timer("t", SECOND),
        lambda: Timer("", AT),
        lambda: make().fire_due(AT.replace(tzinfo=None)),
        lambda: make(**{"t:1": ring}),
        lambda: make("notes"),
        lambda: make("missing/timers.db"),
    ):
        with pytest.raises(InvalidArgument):
            mistake()
    put("s", *(Timer(str(n), AT) for n in range(64)))
    with pytest.raises(rewind.TooLarge):
        put("s", Timer("t", AT))


@pytest.mark.asyncio
async def test_the_asyncio_worker_runs_no_sql_on_its_loop(store, url, put, tmp_path, monkeypatch):
    connect, loop_thread, on_loop = SqliteFile.connect, threading.current_thread(), set()

    def traced(file):
        connection = connect(file)
        connection.set_trace_callback(lambda sql: threading.current_thread() is loop_thread and on_loop.add(sql))
        return connection

    put("s", Timer("t:now", datetime.now(UTC)), Timer("t:later", AT))
    async with rewind.connect_async(url) as awaited:
        timers = AsyncTimers(AsyncCommands(awaited, CODEC, list, evolve), {"t": ring}, tmp_path / "t.db", prefix="")
        monkeypatch.setattr(SqliteFile, "connect", traced)
        async with timers:
            await asyncio.to_thread(until, lambda: fired(store))

        assert (len(await timers.pending()), await timers.fire_due(AT)) == (1, 1)
    assert on_loop == {"ROLLBACK"}  # That waits neither for a lock nor for the disk.
