"""The timers of a stream fire in order, and one that cannot fire is reported."""

from datetime import UTC, datetime, timedelta

import pytest
from app_examples.domain import CODEC, Added, commands_on, evolve, ring
from waiting import until

import rewind
from rewind import InvalidArgument, NewEvent
from rewind.app import AsyncCommands, AsyncTimers, Timer, Timers

AT = datetime(2999, 1, 1, tzinfo=UTC)
DAY = timedelta(days=1)


@pytest.fixture
def put(store):
    commands = commands_on(store, partial=True)
    return lambda stream, *decision, **options: commands.execute(stream, lambda _: decision, **options)


@pytest.fixture
def make(store, tmp_path):
    return lambda **handlers: Timers(
        commands_on(store, partial=True), {"t": ring} | handlers, tmp_path / "timers.db", prefix=""
    )


def fired(store, stream="s"):
    return [CODEC.decode(event).name for event in store.read(stream) if event.type == "Rang"]


def daily(state, timer):
    return [*ring(state, timer), Timer(timer.name, timer.at + DAY)]


@pytest.mark.slow
@pytest.mark.asyncio
async def test_a_timer_waits_for_all_repetitions_of_an_earlier_one(store, url, put, tmp_path):
    handlers = {"daily": daily, "end": lambda *arguments: [*ring(*arguments), Timer.cancel("daily")]}
    for stream in "abc":
        put(stream, Timer("end", AT + 2.5 * DAY), Timer("daily", AT))

    async with rewind.connect_async(url) as awaited:
        timers = AsyncTimers(AsyncCommands(awaited, CODEC, list, evolve), handlers, tmp_path / "t.db", prefix="")
        assert await timers.fire_due(AT + 9 * DAY) == 12

    assert [fired(store, stream) for stream in "abc"] == [["daily", "daily", "daily", "end"]] * 3


@pytest.mark.parametrize("error", [ValueError(), rewind.Unavailable(), rewind.AccessDenied()])
def test_a_failing_handler_holds_no_later_timer_back_whatever_it_raises(put, make, error):
    def fail(*_):
        raise error

    put("s", Timer("bad", AT), Timer("t:1", AT + DAY))
    timers = make(bad=fail)
    assert timers.fire_due(AT + DAY) == 1
    put("s", Timer("t:2", AT + DAY))  # This one comes during the pause of the failed one.

    assert (timers.fire_due(AT + DAY), [each.failures for each in timers.pending()]) == (1, [1])


def test_an_outage_lets_no_later_timer_overtake(store, put, make, monkeypatch):
    put("s", Timer("t:1", AT), Timer("t:2", AT + DAY))
    errors, append = [rewind.StorageFull("the disk is full")], store.append

    def append_unless_full(*arguments, **options):
        if errors:
            raise errors.pop()
        return append(*arguments, **options)

    monkeypatch.setattr(store, "append", append_unless_full)

    make().fire_due(AT + DAY)

    assert (fired(store), errors) == (["t:1", "t:2"], [])


def test_an_invalid_name_in_a_foreign_list_holds_no_timer_back(store, make):
    store.append("s", NewEvent("$timers", b'{"":"2001-01-01T00:00:00Z","t":"2002-01-01T00:00:00Z"}'))

    assert (make().fire_due(AT), fired(store)) == (1, ["t"])


@pytest.mark.slow
def test_fire_due_refuses_only_timers_that_follow_the_clock(put, make, monkeypatch):
    monkeypatch.setattr("rewind.app.timers.timer_worker.RUNAWAY_ROUNDS", 4)
    step = timedelta(milliseconds=1)
    timers = make(
        quick=lambda _, timer: [Timer("quick", timer.at + step)] if timer.at < AT + 8 * step else [],
        drifting=lambda *_: [Timer("drifting", datetime.now(UTC) + DAY)],
    )
    put("s", Timer("quick", AT))
    assert timers.fire_due(AT + DAY) == 9
    put("s", Timer("drifting", datetime.now(UTC)))

    with pytest.raises(InvalidArgument, match=r"timer\.at"):
        timers.fire_due(AT)


def test_a_fired_timer_has_the_correlation_id_of_the_command_that_set_it(store, put, make):
    for name, at in (("t:late", AT + DAY), ("t:early", AT)):
        put("s", Timer(name, at), metadata={"correlation_id": name})

    make().fire_due(AT + DAY)

    assert [each.metadata["correlation_id"] for each in store.read_all(types=["Rang"])] == ["t:early", "t:late"]


def test_only_a_timer_that_is_truncated_away_is_reported_as_lost(store, put, make, caplog):
    for stream in ("truncated", "kept", "deleted", "erased", "cancelled"):
        put(stream, Timer("t", AT))
    make().pending()
    for stream, more in (("truncated", []), ("kept", [Timer.keep()]), ("cancelled", [Timer.cancel("t")])):
        store.truncate_stream(stream, put(stream, Added(1), *more).first_version, force=True)
    store.delete_stream("deleted")
    store.erase("erased", [1])

    assert make().fire_due(AT) == 1

    [warning] = [text for name, _, text in caplog.record_tuples if name == "rewind.app"]
    assert "of stream 'truncated' will not fire" in warning


@pytest.mark.slow
def test_a_timer_that_has_expired_is_reported(store, url, put, make, caplog):
    put("s", Timer("t", AT))
    make().pending()
    for n in range(10):
        put("s", Added(n))
    store.set_retention(url.rpartition("/")[2], max_events=2)
    until(lambda: next(store.read("s", after=None)).version > 1)

    assert make().fire_due(AT) == 0
    assert "will not fire" in caplog.text
