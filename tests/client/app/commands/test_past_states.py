"""`load` as of a version or a time."""

from datetime import UTC, datetime, timedelta, timezone

import pytest
from app_examples.domain import CODEC, Added, add, append, commands_on, evolve

import rewind
from rewind import EventsDeleted, InvalidArgument, NewEvent
from rewind.app import AsyncCommands, Codec, Commands, Timer
from rewind.app.commands import history

FUTURE = datetime(2999, 1, 1, tzinfo=UTC)


def numbers(outcome):
    return [each.n for each in outcome.state], outcome.version


def test_each_version_and_time_gives_the_state_after_its_event(store):
    commands = commands_on(store)
    for decision in ([Added(1), Added(2)], [Timer("t", FUTURE)], [Added(3)]):
        commands.execute("s", lambda _, decision=decision: decision)
    events, states = list(store.read("s")), [([], 0), ([1], 1), ([1, 2], 2), ([1, 2], 3), ([1, 2, 3], 4)]

    assert [numbers(commands.load("s", version=version)) for version in range(5)] == states
    assert [numbers(commands.load("s", until=event.timestamp)) for event in events] == states[1:]
    assert [numbers(commands.load("s", until=event.timestamp - 1)) for event in events] == states[:-1]
    assert numbers(commands.load("s", until=events[1].time.astimezone(timezone(timedelta(hours=8))))) == states[2]
    assert numbers(commands.load("s", until=FUTURE)) == states[-1]
    assert numbers(commands.load("none", until=FUTURE)) == states[0]


def test_the_cache_is_neither_used_nor_changed(store):
    commands = commands_on(store)
    commands.execute("s", add(1, 2))
    append(store, "other", 1)
    cached = commands._executor._cache._entries
    before = repr(cached)

    assert [numbers(commands.load(stream, version=1)) for stream in ("s", "other")] == [([1], 1)] * 2
    assert repr(cached) == before


@pytest.mark.asyncio
async def test_asyncio_finds_a_state_several_chunks_before_the_end(store, url):
    for start in range(0, 2500, 500):
        append(store, "s", *range(start, start + 500))

    async with rewind.connect_async(url) as awaited:
        outcome = await AsyncCommands(awaited, CODEC, list, evolve).load("s", version=1200)

    assert numbers(outcome) == (list(range(1200)), 1200)


def test_a_lost_beginning_is_refused_and_partial_needs_an_event_up_to_the_point(store):
    first = append(store, "s", 1)
    append(store, "s", 2, 3)
    store.truncate_stream("s", before=2)

    with pytest.raises(EventsDeleted, match="partial=True"):
        commands_on(store).load("s", version=2)
    assert numbers(commands_on(store, partial=True).load("s", version=2)) == ([2], 2)
    for point in ({"version": 1}, {"until": first.time}):
        with pytest.raises(EventsDeleted, match="all events up to that point"):
            commands_on(store, partial=True).load("s", **point)


def test_a_gap_that_an_import_has_recorded_after_the_point_is_refused(store):
    append(store, "s", 5, 6)
    store.append("s", NewEvent("$truncated", b'{"before":5}', metadata={"time": "2026-01-01T00:00:00Z"}))

    with pytest.raises(EventsDeleted, match="before it was imported"):
        commands_on(store).load("s", version=1)
    assert numbers(commands_on(store, partial=True).load("s", version=1)) == ([5], 1)


def test_only_the_events_up_to_the_point_must_be_readable(store):
    append(store, "s", 1, 2)
    store.append("s", NewEvent("Newer", b"{}"))
    store.erase("s", [2])
    commands = Commands(store, Codec(Added), list, evolve)

    assert numbers(commands.load("s", version=1)) == ([1], 1)
    with pytest.raises(EventsDeleted, match="erased"):
        commands.load("s", version=2)


def test_a_deletion_during_the_call_gives_no_initial_state(store, monkeypatch):
    append(store, "s", 1, 2)
    loader = history.Loader
    monkeypatch.setattr(history, "Loader", lambda *given: (store.delete_stream("s"), loader(*given))[1])

    with pytest.raises(EventsDeleted):
        commands_on(store).load("s", version=1)


def test_what_names_no_point_is_refused(store):
    append(store, "s", 1)

    for point, advice in [
        ({"version": 2}, "is at version 1"),
        ({"version": -1}, "0 or more"),
        ({"version": True}, "0 or more"),
        ({"version": FUTURE}, "until"),
        ({"until": FUTURE.replace(tzinfo=None)}, "time zone"),
        ({"until": 1_700_000_000}, "Unix time"),
        ({"version": 1, "until": FUTURE}, "not both"),
    ]:
        with pytest.raises(InvalidArgument, match=advice):
            commands_on(store).load("s", **point)
