"""Consumer groups among tasks: they take turns, are cancelled, and can block their event loop."""

import asyncio
from typing import Any

import pytest
from waiting import until

import rewind
from rewind import NOW, NewEvent
from rewind.aio.subscription import EVENTS_IN_A_ROW
from rewind.engine.loop import LOOP_BLOCKED_US
from rewind.engine.thread import now_us
from rewind_cluster.protocol.client_messages import AppendBatch
from rewind_cluster.protocol.group_messages import ClaimGroup

WAIT_MAX_S = 20.0


def test_a_cancelled_wait_loses_no_delivery(server: Any) -> None:
    async def run() -> list[int]:
        async with rewind.connect_async(server.addresses) as store, store.group("mailer") as group:
            waiting = asyncio.create_task(anext(group))
            await asyncio.sleep(0)
            waiting.cancel()
            await asyncio.gather(waiting, return_exceptions=True)
            await store.append("a", [NewEvent("T", b"")] * 2)
            versions = []
            for _ in range(2):
                delivery = await anext(group)
                versions.append(delivery.event.version)
                delivery.ack()
            return versions

    assert asyncio.run(run()) == [1, 2]


def test_another_task_ends_a_waiting_group(server: Any) -> None:
    async def run() -> list[Any]:
        async with rewind.connect_async(server.addresses) as store:
            group = store.group("mailer")
            came = asyncio.Event()

            async def follow() -> list[Any]:
                return [came.set() or await each.ack() async for each in group]

            tasks = [asyncio.create_task(follow()) for _ in range(3)]
            await store.append("a", NewEvent("T", b""))
            async with asyncio.timeout(WAIT_MAX_S):
                await came.wait()
                await group.close()
                return [done for task in tasks for done in await task]

    assert asyncio.run(run()) == [True]


def test_a_group_that_never_began_ends_without_a_word(server: Any) -> None:
    async def run() -> None:
        async with rewind.connect_async(server.addresses) as store:
            group = store.group("mailer", after=NOW)
            assert group.partitions == ()
            await group.close()
            assert [each async for each in group] == []

    asyncio.run(run())

    assert not any(isinstance(each, ClaimGroup) for node in server.cluster.nodes for each in node.hears)


def test_a_verdict_from_another_thread_counts_and_wakes_a_waiting_task(server: Any) -> None:
    async def run() -> tuple[bool, int]:
        async with rewind.connect_async(server.addresses) as store, store.group("mailer") as group:
            await store.append("a", [NewEvent("T", b"")] * 2)
            delivery = await anext(group)
            following = asyncio.create_task(group.poll(timeout=WAIT_MAX_S))
            taken = await asyncio.to_thread(delivery.ack)
            return bool(taken), (await following)[0].event.version

    assert asyncio.run(run()) == (True, 2)


def test_an_awaited_verdict_ends_by_the_timeout_while_the_cluster_is_silent(
    server: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("rewind.aio.group.VERDICT_WAIT_US", 10_000)

    async def run() -> bool:
        async with rewind.connect_async(server.addresses) as store:
            group = store.group("mailer")
            await store.append("a", NewEvent("T", b""))
            delivery = await anext(group)
            for node in server.cluster.nodes:
                node.paused = True
            monkeypatch.setattr("rewind.core.groups.claim.LEASE_TRUST_US", 0)  # whatever was heard is too long ago
            async with asyncio.timeout(WAIT_MAX_S):
                return await delivery.ack()

    assert asyncio.run(run())


def test_a_worker_that_never_waits_leaves_others_their_turn(server: Any) -> None:
    async def run() -> list[int]:
        async with rewind.connect_async(server.addresses) as store, store.group("mailer") as group:
            await store.append("a", [NewEvent("T", b"")] * 2000)
            turns = 0

            async def count() -> None:
                nonlocal turns
                while True:
                    turns += 1
                    await asyncio.sleep(0)

            counting = asyncio.create_task(count())
            turn_of = []
            for _ in range(2000):
                delivery = await anext(group)
                await delivery.ack()
                turn_of.append(turns)
            counting.cancel()
            return turn_of

    turn_of = asyncio.run(run())

    assert max(map(turn_of.count, set(turn_of))) <= EVENTS_IN_A_ROW


def test_a_member_whose_loop_has_ended_leaves(server: Any) -> None:
    async def run() -> tuple[Any, Any]:
        store = await rewind.connect_async(server.addresses)
        group = await store.group("mailer")
        await store.append("a", NewEvent("T", b""))
        (await anext(group)).ack()
        return store, group

    store, group = asyncio.run(run())  # held, and not closed

    until(lambda: not any(each.owner for each in server.cluster.groups.by_place.values()), poll_s=0.001)
    assert group.name == "mailer"
    asyncio.run(store.close())


def test_what_is_written_because_of_an_event_is_stamped_after_it(server: Any) -> None:
    reported = 1_900_000_000_000_000 << 12

    async def run() -> None:
        async with rewind.connect_async(server.addresses) as store, store.group("mailer") as group:
            await store.append("a", NewEvent("T", b""))
            store._engine.for_groups().core.clock.observe(reported)  # as by the message that brings the event
            (await anext(group)).ack()
            await store.append("b", NewEvent("T", b""))

    asyncio.run(run())

    batches = [each for node in server.cluster.nodes for each in node.hears if isinstance(each, AppendBatch)]
    assert [each.clock >= reported for each in batches] == [False, True]


# ── work that does not await ─────────────────────────────────────────────────────────────────────────────────────────


def test_a_member_sends_heartbeats_and_settles_while_its_loop_is_blocked(
    server: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("rewind.core.groups.report.GROUP_HEARTBEAT_US", 5_000)

    async def run() -> None:
        async with rewind.connect_async(server.addresses) as store, store.group("mailer") as group:
            await store.append("a", [NewEvent("T", b"")] * 2)
            delivery = await anext(group)
            state = server.cluster.groups.group("mailer", delivery.event.partition)

            heard_us = state.heard_us
            until(lambda: state.heard_us > heard_us, poll_s=0.001)  # blocks the loop
            reported = delivery.ack()
            until(lambda: state.checkpoint == 1, poll_s=0.001)  # blocks the loop

            assert reported
            assert (await anext(group)).event.version == 2

    asyncio.run(run())


def test_a_blocked_loop_is_logged(
    server: Any, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    ahead_us = 0
    monkeypatch.setattr("rewind.engine.loop.now_us", lambda: now_us() + ahead_us)

    async def run() -> list[str]:
        nonlocal ahead_us
        async with rewind.connect_async(server.addresses) as store:
            output = []
            for held_up_us in (LOOP_BLOCKED_US // 2, 8 * LOOP_BLOCKED_US, 8 * LOOP_BLOCKED_US):
                await store.version("a")
                ahead_us += held_up_us  # as if the work between two calls had taken so long
                await store.version("a")
                output.append(caplog.text)
                caplog.clear()
            return output

    before, then, soon_after = asyncio.run(run())

    assert "event loop" not in before
    assert "the event loop of this program did nothing for 1" in then
    assert "asyncio.to_thread" in then
    assert "event loop" not in soon_after


def test_other_tasks_have_their_turn_between_events_that_take_long(
    server: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("rewind.aio.group.YIELD_INTERVAL_US", 0)  # whatever the work takes is long

    async def run() -> list[int]:
        async with rewind.connect_async(server.addresses) as store, store.group("mailer") as group:
            await store.append("a", [NewEvent("T", b"")] * 10)
            seen: list[int] = []
            first = await anext(group)
            stop = asyncio.get_running_loop().call_soon(seen.append, first.event.version)
            first.ack()
            second = await anext(group)
            stop.cancel()
            return [*seen, second.event.version]

    assert asyncio.run(run()) == [1, 2]
