"""A cached state keeps no event that a revert of the disks has lost, although new events get the same positions."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta
from functools import partial
from signal import SIGSTOP

import pytest
from app_examples.domain import CODEC, WAIT_S, Added, Rang, add, append, commands_on, count, evolve
from app_examples.twins import DIFFERENT, plant_era_that_outlasts_a_revert, stop_clock, twins_on
from eventsourcing.application import Application
from eventsourcing.domain import Aggregate, event
from eventsourcing.persistence import ProgrammingError
from real_nodes.runbook import put_back, take_snapshot
from waiting import until

import rewind
from rewind.app import AsyncCommands, Erased, Reactor, Timer, Timers
from rewind.app.commands import entries
from rewind.eventsourcing import cache_guard

pytestmark = pytest.mark.processes


@pytest.fixture
def cluster(make_cluster, monkeypatch):
    monkeypatch.setattr(entries, "TRUSTED_S", 0.1)  # A revert may take less time than an entry is trusted.
    monkeypatch.setattr(cache_guard, "TRUSTED_US", 100_000)
    return make_cluster(1, partitions=1).serve()


def revert(cluster):
    put_back(cluster, cluster.nodes[0])
    cluster.serve()


def test_every_kind_of_command_decides_on_the_events_that_are_stored(cluster):
    asyncio.run(check_every_kind_of_command(cluster))


async def check_every_kind_of_command(cluster):
    streams, seen = ["load", "execute", "refusal", "reactor", "timer", "asyncio"], {}

    def note(name, state):
        seen[name] = [each.n for each in state if not isinstance(each, Rang)]
        return [] if name == "refusal" else count(state)

    with rewind.connect(cluster.url, timeout=WAIT_S) as store:
        async with rewind.connect_async(cluster.url, timeout=WAIT_S) as async_store:
            commands, async_commands = commands_on(store), AsyncCommands(async_store, CODEC, list, evolve)
            commands.execute("timer", lambda _: [Timer.after("t", -timedelta(days=1))])
            take_snapshot(cluster, cluster.nodes[0])
            for stream in streams:
                commands.execute(stream, add(1000))
            await async_commands.load("asyncio")
            revert(cluster)
            for stream in [*streams, "source"]:
                append(store, stream, 1)

            note("load", commands.load("load").state)
            for stream in "execute", "refusal":
                commands.execute(stream, partial(note, stream))
            react = lambda *_: {"reactor": partial(note, "reactor")}  # noqa: E731
            Reactor(commands, "r", CODEC, react, prefix="source", after=None).catch_up()
            Timers(commands, {"t": lambda state, _: note("timer", state)}, prefix="timer").fire_due(datetime.now(UTC))
            await async_commands.execute("asyncio", partial(note, "asyncio"))

    assert seen == {stream: [1] for stream in streams}


def test_an_erasure_reaches_a_cache_that_has_known_a_lost_tombstone_at_a_higher_position(cluster):
    with rewind.connect(cluster.url, timeout=WAIT_S) as store:
        commands = commands_on(store)
        append(store, "s", 1)
        take_snapshot(cluster, cluster.nodes[0])
        append(store, "s", 2, 3, 4)
        store.erase("s", [2])
        commands.load("s")
        revert(cluster)
        assert commands.load("s", timeout=WAIT_S).state == [Added(1)]

        store.erase("s", [1])

        assert commands.load("s").state == [Erased("Added")]


def compare_speculative_commands(cluster, monkeypatch):
    with twins_on(cluster.url, monkeypatch, seed=5) as twins:
        twins.run(40)
        take_snapshot(cluster, cluster.nodes[0])
        twins.run(10)
        with twins.replacing_events():
            revert(cluster)
        twins.run(30)


def test_random_commands_give_the_same_with_and_without_speculation(make_cluster, monkeypatch):
    compare_speculative_commands(make_cluster(1, partitions=1).serve(), monkeypatch)


def test_a_guess_that_ignores_a_revert_is_found(make_cluster, monkeypatch):
    plant_era_that_outlasts_a_revert(monkeypatch)

    with pytest.raises(AssertionError, match=DIFFERENT):
        compare_speculative_commands(make_cluster(1, partitions=1).serve(), monkeypatch)


@pytest.mark.parametrize("is_sent", [False, True])
def test_a_guess_that_waits_during_a_revert_is_not_stored_from_a_lost_state(cluster, monkeypatch, is_sent):
    clock, is_reverted = stop_clock(monkeypatch), threading.Event()
    with rewind.connect(cluster.url, timeout=WAIT_S) as store, ThreadPoolExecutor() as pool:
        commands, engine = commands_on(store, speculative=True), store._engine
        append(store, "other", 0)  # The snapshot has the client's session.
        take_snapshot(cluster, cluster.nodes[0])
        with rewind.connect(cluster.url, timeout=WAIT_S) as other:
            append(other, "s", 1000)
        commands.load("s")
        clock.now_s += 2
        cluster.signal(cluster.nodes[0], SIGSTOP)

        def double(state):
            if not is_sent:
                is_deciding.set()
                is_reverted.wait(WAIT_S)
            return [Added(2 * state[-1].n)]

        is_deciding = threading.Event()
        outcome = pool.submit(commands.execute, "s", double, timeout=WAIT_S)
        until(lambda: engine.core.writing or is_deciding.is_set())
        engine.run_in_core(lambda _: is_reverted.wait(WAIT_S))  # Another writer reaches the node first.
        revert(cluster)
        with rewind.connect(cluster.url, timeout=WAIT_S) as other:
            append(other, "s", 1)
        is_reverted.set()

        assert outcome.result().state == commands.load("s").state == [Added(1), Added(2)]


class Account(Aggregate):
    balance = 0

    @event("Booked")
    def book(self, cents):
        self.balance += cents


def test_the_aggregate_cache_of_eventsourcing_gives_no_lost_event(cluster):
    env = {"PERSISTENCE_MODULE": "rewind.eventsourcing", "REWIND_SERVERS": cluster.servers, "REWIND_TIMEOUT": "90"}

    def book(application, cents):
        account = application.repository.get(opened.id)
        account.book(cents)
        application.save(account)
        return application.repository.get(opened.id)

    with Application(env | {"AGGREGATE_CACHE_MAXSIZE": "10"}) as service, Application(env) as other:
        service.save(opened := Account())
        take_snapshot(cluster, cluster.nodes[0])
        held = book(service, 1000)
        revert(cluster)
        book(other, 1)
        held.book(-500)

        for call in partial(service.repository.get, opened.id), partial(service.save, held):
            with pytest.raises(ProgrammingError, match="aggregate cache"):
                call()
        assert other.repository.get(opened.id).balance == 1


def test_an_aggregate_that_was_cached_from_its_snapshot_gives_no_lost_event(cluster):
    env = {"PERSISTENCE_MODULE": "rewind.eventsourcing", "REWIND_SERVERS": cluster.servers, "REWIND_TIMEOUT": "90"}
    env["IS_SNAPSHOTTING_ENABLED"] = "y"

    def book(cents):
        account = other.repository.get(opened.id)
        account.book(cents)
        other.save(account)

    with Application(env | {"AGGREGATE_CACHE_MAXSIZE": "10"}) as service, Application(env) as other:
        other.save(opened := Account())
        take_snapshot(cluster, cluster.nodes[0])
        book(1000)
        other.take_snapshot(opened.id)
        assert service.repository.get(opened.id).balance == 1000
        revert(cluster)
        book(1)

        with pytest.raises(ProgrammingError, match="aggregate cache"):
            service.repository.get(opened.id)
