"""A pending timer outlasts a retention, and a truncation that is not forced."""

import asyncio
from datetime import UTC, datetime, timedelta
from unittest.mock import patch

import pytest
from app_examples.domain import CODEC, Added, append, commands_on, evolve, ring
from waiting import until, until_async

import rewind
from rewind import InvalidArgument
from rewind.app import AsyncCommands, AsyncTimers, Timer, Timers
from rewind.app.base.runtimes import Blocking
from rewind.app.commands import relisting
from rewind.app.timers import timer_renewal
from rewind.calls import deleting, pending_timers
from rewind_node.core import retention
from rewind_node.testing import MemoryCluster

AT = datetime(2999, 1, 1, tzinfo=UTC)


@pytest.fixture(scope="module")
def memory():
    with patch.object(retention, "STEP_US", 300_000), MemoryCluster(partitions=2) as cluster:
        yield cluster


@pytest.fixture
def put(store):
    commands = commands_on(store, partial=True)
    return lambda stream, *decision, **options: commands.execute(stream, lambda _: decision, **options)


@pytest.fixture
def retain(store, url):
    def retain(**limits):
        store.set_retention(url.rpartition("/")[2], **limits)
        until(lambda: Blocking(store).may_expire)

    return retain


def timers_on(store):
    return Timers(commands_on(store, partial=True), {"t": ring}, prefix="")


def look(store):
    """Let a new worker renew what is old, and fire nothing."""
    assert timers_on(store).fire_due(datetime.now(UTC)) == 0


def listings(store):
    return len(list(store.read_all(types=["$timers"])))


def test_timers_outlast_max_events_with_their_metadata(store, put, retain, monkeypatch):
    monkeypatch.setattr(timer_renewal, "PAGE_STREAMS", 1)
    streams = [next(f"{{{n}}}" for n in range(20) if store.partition_of(f"{{{n}}}") == each) for each in (1, 2)]
    retain(max_events=100)
    for stream in streams:
        put(stream, Timer("t:1", AT), metadata={"correlation_id": "first"})
        put(stream, Timer("t:2", AT), metadata={"correlation_id": "second"})
        put(f"{stream}cancelled", Timer("t", AT))
        put(f"{stream}cancelled", Timer.cancel("t"))
    look(store)
    assert listings(store) == 8

    for _ in range(2):
        for stream in streams:
            append(store, f"{stream}other", *range(60))
        look(store)
    until(lambda: all(next(store.read(stream, after=None)).version > 2 for stream in streams))

    assert timers_on(store).fire_due(AT) == 4
    rung = {(CODEC.decode(event).name, event.metadata["correlation_id"]) for event in store.read_all(types=["Rang"])}
    assert rung == {("t:1", "first"), ("t:2", "second")}


@pytest.mark.slow
def test_a_running_asyncio_worker_renews_a_timer_beyond_max_age(store, url, put, retain):
    async def main():
        async with rewind.connect_async(url) as own:
            commands = AsyncCommands(own, CODEC, list, evolve, partial=True)
            async with AsyncTimers(commands, {"t": ring}, prefix="") as timers:
                put("s", Timer("t", AT))
                await until_async(lambda: [event.version for event in store.read("s", after=None)][:1] != [1])
                return await timers.fire_due(AT)

    retain(max_age=timedelta(seconds=4))

    assert asyncio.run(main()) == 1


def test_a_timer_that_is_cancelled_during_its_renewal_stays_cancelled(store, put, retain, monkeypatch):
    def cancel_first(timers, encode=relisting.encode_timers):
        put("{k}s", Timer.cancel("t"))
        return encode(timers)

    retain(max_events=100)
    put("{k}s", Timer("t", AT))
    append(store, "{k}other", *range(60))
    monkeypatch.setattr(relisting, "encode_timers", cancel_first)

    look(store)

    assert (listings(store), timers_on(store).fire_due(AT)) == (2, 0)


def test_renewals_that_would_fill_max_events_wait_until_that_is_raised(store, put, retain, caplog):
    retain(max_events=20)
    for number in range(12):
        put(f"{{k}}{number}", Timer("t", AT))

    look(store)

    assert (listings(store), "raise max_events to 48" in caplog.text) == (12, True)
    retain(max_events=48)
    append(store, "{k}other", *range(24))
    look(store)
    assert listings(store) == 24


@pytest.mark.parametrize("limits", [(1, 0), (1, 1000), (100, 0)], ids=["stream", "partition", "first read"])
@pytest.mark.parametrize(("remedy", "fired"), [(Timer.keep(), 1), (Timer.cancel("t"), 0), (None, 0)])
def test_a_truncation_cancels_no_timer_unless_it_is_forced(store, put, monkeypatch, limits, remedy, fired):
    monkeypatch.setattr(deleting, "FIRST_READ_EVENTS_MAX", limits[0])
    monkeypatch.setattr(pending_timers, "FILTERED_POSITIONS_MAX", limits[1])
    monkeypatch.setattr(pending_timers, "CHUNK_EVENTS_MAX", 2)
    put("{k}s", Added(1))
    put("{k}s", Timer("t", AT), Added(2))
    for n in range(5):
        put("{k}s", Added(n))
        put("{k}s2", Timer("other", AT + timedelta(days=n + 1)))
    store.truncate_stream("{k}s", before=2)

    for before in 3, 8:
        with pytest.raises(InvalidArgument, match=r"timers in event 2.*Timer.keep\(\)"):
            store.truncate_stream("{k}s", before)
    put("{k}s", *[remedy] if remedy else [], Added(3))
    store.truncate_stream("{k}s", before=8, force=not remedy)

    assert timers_on(store).fire_due(AT) == fired


@pytest.mark.parametrize(("before", "versions"), [(2000, [1]), (100, [])])
def test_the_search_for_timers_reads_one_event_or_none(store, monkeypatch, before, versions):
    def counting(search, *arguments, read_back=pending_timers._Search._read_back):
        events = yield from read_back(search, *arguments)
        received.extend(events)
        return events

    received = []
    for _ in range(20):
        append(store, "s", *range(100))
    monkeypatch.setattr(pending_timers._Search, "_read_back", counting)

    store.truncate_stream("s", before=before)

    assert [event.version for event in received] == versions


def test_an_overdue_timer_that_cannot_fire_is_no_longer_renewed_and_frees_its_stream(memory, store, retain):
    retain(max_events=20)
    commands = commands_on(store)
    commands.start("{k}s", [Added(1), Timer.after("t", timedelta(0))])
    exists = []

    for _ in range(5):
        append(store, "{k}other", *range(11))
        Timers(commands, {}, prefix="").fire_due(datetime(2000, 1, 1, tzinfo=UTC))
        memory.expire()
        exists.append(bool(store.version("{k}s")))

    assert (exists[:2], exists[-1]) == ([True, True], False)
    assert commands.start("{k}s", [Added(2)]).state == [Added(2)]


def test_the_workers_of_two_contexts_can_share_an_index(store, url, tmp_path):
    other = store.with_context(store.create_context(f"{url.rpartition('/')[2]}-2").name)
    workers = [Timers(commands_on(each), {"t": ring}, tmp_path / "index", prefix="") for each in (store, other)]
    commands_on(store).start("first", [Timer("t", AT)])
    commands_on(other).start("second", [Timer("t", AT)])

    pending = [[each.stream for each in worker.pending()] for worker in workers * 2]

    assert (pending, [each.fire_due(AT) for each in workers]) == ([["first"], ["second"]] * 2, [1, 1])
