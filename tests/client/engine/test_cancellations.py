"""Repeated cancellation, as by anyio, at drawn points of every `async with`. `test_interrupts.py` has the signals."""

import asyncio
import threading
from contextlib import asynccontextmanager, suppress
from datetime import UTC, datetime
from random import Random
from types import SimpleNamespace, coroutine
from uuid import uuid4

import anyio
import pytest
from app_examples.domain import CODEC, LOG, WAIT_S, Added, add, evolve, logged, record, refuse, ring, stored
from long_runs import scaled

import rewind
from rewind.app import AsyncCommands, AsyncProjection, AsyncReactor, AsyncTimers, Timer, sqlite
from rewind.app.base.runtimes import Asyncio
from rewind.engine import cancellation
from rewind.engine.clock import time_limit

pytestmark = pytest.mark.asyncio

EVENT = CODEC.encode(Added(1))
SEEDS = 6
MEMORY_PARTITIONS = 1


@asynccontextmanager
async def new_context(cluster, folder):
    """Yield both stores of a new context, and a place for what a block has been promised."""
    name = uuid4().hex
    with rewind.connect(cluster.url, timeout=WAIT_S) as owner:
        owner.create_context(name)
        async with rewind.connect_async(cluster.url, context=name, timeout=WAIT_S) as store:
            yield SimpleNamespace(
                url=f"{cluster.url}/{name}?timeout={WAIT_S}",
                store=store,
                blocking=owner.with_context(name),
                commands=AsyncCommands(store, CODEC, list, evolve),
                path=folder / f"{name}.db",
                submitted=0,
                acknowledged=0,
                worker=None,
                database=None,
            )


@coroutine
def counting(work, on_suspension):
    """Await a coroutine, and make a call each time that it suspends."""
    resume, value = work.send, None
    while True:
        try:
            awaited = resume(value)
        except StopIteration:
            return
        on_suspension()
        try:
            resume, value = work.send, (yield awaited)
        except BaseException as error:  # noqa: BLE001 - passed on
            resume, value = work.throw, error


async def cancel_at(point, work):
    """Cancel a scope around `work` at its suspension number `point`, and return the number of suspensions."""
    suspensions = 0

    def count():
        nonlocal suspensions
        suspensions += 1
        if suspensions == point:
            asyncio.get_running_loop().call_soon(scope.cancel)

    with anyio.CancelScope() as scope:
        await counting(work, count)
    return suspensions


async def submit(world, store):
    for _ in range(2):
        await asyncio.sleep(0)
        for _ in range(20):
            await store.submit("source", EVENT)
            world.submitted += 1


async def acknowledge(world, group):
    for _ in range(2):
        world.acknowledged += bool((await anext(group)).ack())
    await asyncio.sleep(0)


async def connecting(world):
    async with rewind.connect_async(world.url) as store:
        await submit(world, store)


async def connected(world):
    async with await rewind.connect_async(world.url) as store:
        await submit(world, store)


async def borrowed(world):
    async with world.store.with_context(world.url.rpartition("/")[2].partition("?")[0]) as store:
        await submit(world, store)
        world.group = await store.group("g", ack_interval=2)  # A group that is dropped leaves in the background.
        await acknowledge(world, world.group)


async def subscription(world):
    await world.store.append("source", EVENT)
    async with world.store.subscribe() as world.first, world.store.subscribe_stream("source") as world.second:
        assert await anext(world.first) == await anext(world.second)


async def group(world):
    world.blocking.append("source", [EVENT] * 3)
    world.group = world.store.group("g", ack_interval=2)  # It is kept, so that no finalizer leaves for it.
    async with world.group:
        await acknowledge(world, world.group)


async def sibling(world):
    """Its group is in another task than its store, and both are cancelled at once."""

    async def consume(store):
        async with store.group("g", ack_interval=2) as member:
            await acknowledge(world, member)
            has_acknowledged.set()
            await asyncio.Future()

    has_acknowledged = asyncio.Event()
    world.blocking.append("source", [EVENT] * 3)
    async with anyio.create_task_group() as tasks, rewind.connect_async(world.url) as store:
        tasks.start_soon(consume, store)
        await has_acknowledged.wait()
        tasks.cancel_scope.cancel()


async def working(world, worker, decision):
    async with worker as world.worker:
        await world.commands.execute("source", lambda _: decision)
        await world.commands.load("source")


async def projection(world):
    world.database = sqlite(world.path, LOG)
    view = AsyncProjection(world.store, "log", CODEC, world.database, record, batch=1)
    await working(world, view, [Added(1), Added(2)])
    await view.catch_up()


async def timers(world):
    worker = AsyncTimers(world.commands, {"t": ring}, world.path, prefix="")
    await working(world, worker, [Timer("t", datetime(2000, 1, 1, tzinfo=UTC))])
    await worker.fire_due(datetime.now(UTC))


async def reactor(world):
    react = lambda *_: {"target": add(1)}  # noqa: E731
    await working(world, AsyncReactor(world.commands, "g", CODEC, react, after=None, prefix="source"), [Added(1)])


def check_promises(world):
    store = world.blocking
    assert asyncio.all_tasks() == {asyncio.current_task()}
    assert store.version("source") >= world.submitted
    assert not (world.worker and (world.worker.is_running or world.worker.error))
    assert not any(world.store._engine.core.subscriptions._count_by_context.values())
    for status in store.groups():
        assert status.members == ()
        assert sum(each.checkpoint for each in status.partitions.values()) >= world.acknowledged
    if world.database:
        rewind.app.Projection(store, "log", CODEC, world.database, record).catch_up()
        assert logged(world.database) == stored(store)


@pytest.mark.parametrize(
    "block", [connecting, connected, borrowed, subscription, group, sibling, projection, timers, reactor]
)
async def test_a_block_that_is_cancelled_again_and_again_keeps_its_promises(memory, tmp_path, caplog, block):
    async with new_context(memory, tmp_path) as world:
        points = range(1, await cancel_at(None, block(world)) + 1)
        check_promises(world)

    for point in Random(block.__name__).sample(points, min(len(points), scaled(SEEDS))):
        async with new_context(memory, tmp_path) as world:
            await cancel_at(point, block(world))

            check_promises(world)
    assert [each.message for each in caplog.records if each.levelname == "ERROR"] == []


async def after_many_turns(call):
    for _ in range(100):
        await asyncio.sleep(0)
    call()


async def test_a_cancelled_call_outlasts_its_thread_and_then_raises(memory, tmp_path):
    may_end, ended = threading.Event(), []
    async with new_context(memory, tmp_path) as world:
        release = asyncio.create_task(after_many_turns(may_end.set))

        with anyio.CancelScope() as scope:
            scope.cancel()
            await Asyncio(world.store).offload(lambda: ended.append(may_end.wait(WAIT_S)))

        assert (ended, scope.cancelled_caught, release.done()) == ([True], True, True)


async def test_closing_ends_at_its_timeout_and_then_raises_the_cancellation(memory):
    store = await rewind.connect_async(memory.url, timeout=WAIT_S)
    with memory.unavailable(), anyio.CancelScope() as scope:
        submitted = await store.submit("source", EVENT)
        scope.cancel()
        await store.close(timeout=0.05)

    assert scope.cancelled_caught
    assert isinstance(submitted.exception(), rewind.RewindError)


@pytest.mark.parametrize("how", ["run", "catch_up", "async with"])
async def test_the_transaction_of_a_handler_that_hangs_gets_one_cancellation(memory, tmp_path, monkeypatch, how):
    database, ends = sqlite(tmp_path / "view.db", LOG), []
    monkeypatch.setattr("rewind.app.base.background.GRACE_US", 1000)
    monkeypatch.setattr(cancellation, "GRACE_US", WAIT_S * 10**6)

    @asynccontextmanager
    async def begin():
        try:
            with database() as tx:
                yield tx
        except asyncio.CancelledError:
            await after_many_turns(lambda: ends.append("rolled back"))  # as a driver that talks to its server
            raise

    async def hang(*_):
        scope.cancel()
        await asyncio.Future()

    async with new_context(memory, tmp_path) as world:
        await world.store.append("source", EVENT)
        view = AsyncProjection(world.store, "log", CODEC, begin, hang)
        with anyio.CancelScope() as scope:
            if how == "async with":
                async with view:
                    await asyncio.Future()
            await getattr(view, how)()

        assert (ends, scope.cancelled_caught, view.is_running) == (["rolled back"], True, False)


async def test_a_batch_finishes_although_its_block_is_cancelled(memory, tmp_path, monkeypatch):
    database = sqlite(tmp_path / "view.db", LOG)
    monkeypatch.setattr("rewind.app.base.background.GRACE_US", WAIT_S * 10**6)

    async def apply(*arguments):
        scope.cancel()
        await after_many_turns(lambda: record(*arguments))

    async with new_context(memory, tmp_path) as world:
        await world.store.append("source", EVENT)
        with anyio.CancelScope() as scope:
            async with AsyncProjection(world.store, "log", CODEC, database, apply):
                await asyncio.Future()

    assert logged(database) == [("source", 1)]


async def test_waits_end_normally_in_a_task_that_has_had_a_cancellation(memory, tmp_path):
    async def clean_up(world):
        asyncio.current_task().cancel()
        with suppress(asyncio.CancelledError):
            await asyncio.Future()
        await Asyncio(world.store).sleep(0.001)
        async with world.store.subscribe() as idle, world.store.group("g") as member:
            return await idle.poll(timeout=0.01), await member.poll(timeout=0.01)

    async with new_context(memory, tmp_path) as world:
        assert await asyncio.create_task(clean_up(world)) == ([], [])


async def fail_in_a_group():
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(after_many_turns(refuse))


async def time_out():
    async with asyncio.timeout(0):
        await asyncio.Future()


async def test_a_handler_is_retried_after_a_failed_task_group_and_after_a_timeout_of_its_own(memory, tmp_path):
    steps = [fail_in_a_group, time_out, lambda: None]
    async with new_context(memory, tmp_path) as world:
        view = AsyncProjection(world.store, "log", CODEC, sqlite(world.path), lambda *_: steps.pop(0)())
        async with view:
            await view.wait_for((await world.store.append("source", EVENT)).token, timeout=WAIT_S)

    assert steps == []


@pytest.mark.parametrize("places", [(0, 1), (1, 2), (2, 2)], ids=["two handlers", "handler and hook", "one hook"])
async def test_a_timeout_after_a_caught_task_group_does_not_end_a_projection(memory, tmp_path, places):
    calls = []

    async def call(*_):
        calls.append(len(calls))
        for place, step in zip(places, (fail_in_a_group, time_out), strict=True):
            with suppress(ExceptionGroup, TimeoutError):
                if place == calls[-1]:
                    await step()

    async with new_context(memory, tmp_path) as world:
        await world.store.append("source", [EVENT] * 2)
        await AsyncProjection(world.store, "log", CODEC, sqlite(world.path), call, after_commit=call).catch_up()

    assert calls == [0, 1, 2]


async def test_a_cancellation_that_comes_with_a_timeout_is_not_lost():
    async def wait():
        async with time_limit(0):
            try:
                await asyncio.Future()
            finally:
                task.cancel()

    await asyncio.wait([task := asyncio.create_task(wait())])

    assert task.cancelled()


async def test_a_failure_of_concurrent_work_ends_the_rest_and_leaves_its_caller_uncancelled(memory, tmp_path):
    async def work(fails):
        await (asyncio.sleep(0) if fails else asyncio.Future())
        refuse()

    async with new_context(memory, tmp_path) as world:
        with pytest.raises(Exception, match=r"^$") as failure:
            await Asyncio(world.store).map(work, [False, True, False])

        assert (failure.typename, asyncio.current_task().cancelling()) == ("RefusedError", 0)
        assert asyncio.all_tasks() == {asyncio.current_task()}
