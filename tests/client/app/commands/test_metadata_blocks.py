"""Metadata that commands get from a block or from the effect that executes them, and where it ends."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context
from datetime import timedelta

import pytest
from app_examples.domain import CODEC, Added, Rang, add, commands_on, evolve, ring

import rewind
from rewind import Match
from rewind.app import AsyncCommands, AsyncEffects, Effects, Reactor, Timer, Timers, metadata, settle

MONTH = timedelta(days=30)


def stored(store, stream, kind="Added"):
    return [event.metadata for event in store.read(stream, after=None) if event.type == kind]


def test_every_kind_of_command_gets_it_and_inner_values_win(store):
    commands = commands_on(store)
    with metadata(user="outer", request="r"), metadata(user="inner"):
        commands.start("{k}s", [Added(1)])
        commands.execute_many(["{k}s"], lambda _: [[Added(2)]])
        commands.execute_query(Match(types=["Added"]), "{k}s", add(3), prefix="{k}")
        commands.execute("{k}s", add(4), metadata={"user": "own"})
    commands.execute("{k}s", add(5))

    assert stored(store, "{k}s") == [*[{"user": "inner", "request": "r"}] * 3, {"user": "own", "request": "r"}, {}]


def test_a_thread_gets_it_only_with_a_copy_of_the_context_and_until_the_block_ends(store):
    commands = commands_on(store)
    with ThreadPoolExecutor(1) as pool:
        with metadata(user="u"):
            copy = copy_context()
            pool.submit(commands.execute, "s", add(1)).result()
            pool.submit(copy.run, commands.execute, "s", add(2)).result()
        pool.submit(copy.run, commands.execute, "s", add(3)).result()

    assert stored(store, "s") == [{}, {"user": "u"}, {}]


@pytest.mark.parametrize("origin", ["block", "effect"])
def test_a_task_that_outlives_its_origin_loses_it(store, url, origin):
    async def run():
        async with rewind.connect_async(url) as own:
            commands, has_ended, tasks = AsyncCommands(own, CODEC, list, evolve), asyncio.Event(), []

            async def later():
                await has_ended.wait()
                await commands.execute("s", add(2))

            async def work(*_):
                tasks.append(asyncio.create_task(later()))
                await asyncio.create_task(commands.execute("s", add(1)))

            if origin == "block":
                with metadata(correlation_id="c"):
                    await work()
            else:
                await commands.execute("cause", add(0), metadata={"correlation_id": "c"})
                await AsyncEffects(own, "e", CODEC, work, prefix="cause", after=None).catch_up()
            has_ended.set()
            await tasks[0]

    asyncio.run(run())

    assert [each.get("correlation_id") for each in stored(store, "s")] == ["c", None]


def test_workers_take_it_from_their_cause_and_never_from_their_caller(store):
    commands = commands_on(store)
    commands.execute("cause", add(1), metadata={"correlation_id": "c", "ip": "private"})

    def perform(*_):
        with metadata(own=1):
            commands.execute("effect", add(1))

    with metadata(user="caller"):
        settle(
            Effects(store, "e", CODEC, perform, prefix="cause", after=None),
            Reactor(commands, "r", CODEC, lambda *_: {"reaction": add(1)}, prefix="cause", after=None),
        )

    inherited = {"correlation_id": "c", "causation_id": "cause:1"}
    assert (stored(store, "effect"), stored(store, "reaction")) == ([inherited | {"own": 1}], [inherited])


@pytest.mark.parametrize("cache_bytes", [0, 1 << 20], ids=["read again", "cached"])
def test_a_repeating_timer_passes_on_only_the_commands_own_metadata(store, cache_bytes):
    def options():
        return commands_on(store, propagate=["correlation_id", "tenant"], cache_bytes=cache_bytes)

    def monthly(_, timer):
        return [Rang(timer.name, timer.at), Timer(timer.name, timer.at + MONTH)]

    commands = options()
    with metadata(correlation_id="c", user="u"):
        commands.start("s", [Timer.after("t", MONTH)], metadata={"tenant": "t"})

    settle(Timers(commands if cache_bytes else options(), {"t": monthly}, prefix="s"), now=commands.now() + 3 * MONTH)

    assert stored(store, "s", "Rang") == [
        {"causation_id": "s:1", "correlation_id": "c", "tenant": "t"},
        {"causation_id": "s:2", "tenant": "t"},
        {"causation_id": "s:4", "tenant": "t"},
    ]


def test_a_timer_keeps_its_metadata_when_another_request_keeps_it_for_a_truncation(store):
    commands = commands_on(store, partial=True)
    commands.start("s", [Timer.after("t", MONTH)], metadata={"correlation_id": "first"})
    kept = commands.execute("s", lambda _: [Timer.keep()], metadata={"correlation_id": "second"})
    store.truncate_stream("s", kept.first_version)

    settle(Timers(commands_on(store, partial=True), {"t": ring}, prefix="s"), now=commands.now() + MONTH)

    assert stored(store, "s", "Rang") == [{"causation_id": "s:1", "correlation_id": "first"}]


def test_a_block_that_ends_in_another_context_names_the_way_out():
    block = metadata(user="u")
    copy_context().run(block.__enter__)

    with pytest.raises(rewind.InvalidArgument, match="open it in an asynchronous function"):
        copy_context().run(block.__exit__, None, None, None)
