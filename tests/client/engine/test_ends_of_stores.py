"""Pending calls: every waiter gets a result or an error when its store closes or breaks down."""

import asyncio
import threading
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import pytest
from client_lab.threads import CallInThread, in_a_thread
from waiting import until

import rewind
from rewind import NewEvent
from rewind.core.core import Core
from rewind.core.groups.member import Groups
from rewind.engine.sockets import Sockets
from rewind.engine.thread import Engine

EVENT = NewEvent("T", b"")
WAIT_MAX_S = 20


def kinds(threads: list[CallInThread]) -> list[str]:
    """Join the threads, and return the outcome of each."""
    for thread, _ in threads:
        thread.join(WAIT_MAX_S)
    return [type(ends[0]).__name__ if ends else "it hangs" for _, ends in threads]


def pause(server: Any) -> None:
    for node in server.cluster.nodes:
        node.paused = True


def test_threads_blocked_by_backpressure_fail_when_their_store_closes(
    server: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("rewind.engine.pending_calls.APPENDS_MAX", 1)
    store = rewind.connect(server.addresses)
    pause(server)
    store.submit("s", EVENT)
    waiting = [in_a_thread(lambda: store.append("s", EVENT, timeout=600)) for _ in range(4)]
    until(lambda: len(store._engine._capacity_changed._waiters) >= len(waiting))  # type: ignore[attr-defined]

    store.close(timeout=0.01)

    assert kinds(waiting) == ["Closed"] * 4


@pytest.mark.parametrize("closes", [False, True])
def test_threads_are_woken_though_an_earlier_one_has_stopped_waiting(server: Any, closes: bool) -> None:
    store = rewind.connect(server.addresses)
    store.append("s", EVENT)
    engine, given_up, held = store._engine, store._calls.append("s", EVENT, rewind.ANY, None), threading.Event()
    given_up.done_lock = threading.Lock()
    given_up.done_lock.acquire()
    engine.run_in_core(lambda _: held.wait(WAIT_MAX_S))  # so that all go in one batch
    engine._enqueue(given_up)
    waiting = [in_a_thread(lambda: store.append("s", EVENT)) for _ in range(4)]
    until(lambda: engine._in_flight_limit._entered >= 6)

    held.set()
    if closes:
        store.close()

    assert kinds(waiting) == ["AppendResult"] * 4
    store.close()


@pytest.mark.slow
def test_ctrl_c_does_not_wait_for_an_append_that_hangs(server: Any) -> None:
    submitted: list[Any] = []

    def interrupted() -> None:
        with suppress(KeyboardInterrupt), rewind.connect(server.addresses, timeout=600) as store:
            pause(server)
            submitted.append(store.submit("s", EVENT))
            raise KeyboardInterrupt

    assert kinds([in_a_thread(interrupted)]) == ["NoneType"]
    assert isinstance(submitted[0].exception(), rewind.RewindError)


def test_closing_waits_for_appends_started_in_the_same_loop_iteration(server: Any) -> None:
    async def run() -> list[int]:
        store = await rewind.connect_async(server.addresses)
        futures = [await store.submit("s", EVENT) for _ in range(500)]
        await store.close()
        return [future.result().version for future in futures]

    assert asyncio.run(run()) == list(range(1, 501))


def test_a_call_made_while_the_thread_exits_fails(server: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    store = rewind.connect(server.addresses)
    ending, may_end = threading.Event(), threading.Event()
    check, close = Engine.check_open, Sockets.close

    def close_slowly(sockets: Sockets) -> None:
        ending.set()
        assert may_end.wait(WAIT_MAX_S)
        close(sockets)

    def check_just_before_the_end(engine: Engine) -> None:
        check(engine)
        monkeypatch.setattr(Engine, "check_open", check)
        closing.append(in_a_thread(lambda: store.close(timeout=0.01)))
        assert ending.wait(WAIT_MAX_S)

    closing: list[Any] = []
    monkeypatch.setattr(Sockets, "close", close_slowly)
    monkeypatch.setattr(Engine, "check_open", check_just_before_the_end)
    call = in_a_thread(lambda: store.version("s", timeout=600))
    assert ending.wait(WAIT_MAX_S)
    call[0].join(0.1)
    may_end.set()

    assert kinds([call]) == ["Closed"]
    assert kinds(closing) == ["NoneType"]


@pytest.fixture(params=[(Groups, "tick"), (Core, "take"), (Core, "abandon")], ids=["groups", "every turn", "the end"])
def break_core(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Callable[[], None]:
    """Return a function that makes the core fail at a given point."""

    def surprise(*_: Any) -> None:
        raise KeyError("surprise")

    return lambda: monkeypatch.setattr(*request.param, surprise)


def test_all_waiters_fail_when_a_blocking_store_breaks_down(server: Any, break_core: Callable[[], None]) -> None:
    store = rewind.connect(server.addresses)
    subscription, group = store.subscribe(), store.group("g")
    pause(server)
    waiting = [
        in_a_thread(call)
        for call in (
            store.submit("s", EVENT, timeout=600).result,
            lambda: store.create_context("c", timeout=600),
            lambda: store.version("s", timeout=600),
            lambda: next(subscription),
            lambda: next(group),
        )
    ]
    until(lambda: len(store._engine._pending.calls) >= 3)  # A call that comes later is refused with `Closed`.

    break_core()
    store.close(timeout=0.1)

    assert kinds(waiting) == ["OutcomeUnknown", "OutcomeUnknown", "Closed", "Closed", "Closed"]
    assert store._engine._sockets.closed


def test_all_waiters_fail_when_an_asyncio_store_breaks_down(server: Any, break_core: Callable[[], None]) -> None:
    async def run() -> list[str]:
        store = await rewind.connect_async(server.addresses)
        subscription, group = await store.subscribe(), await store.group("g")
        pause(server)
        waiting = [
            asyncio.ensure_future(call)
            for call in (
                store.append("s", EVENT, timeout=600),
                store.create_context("c", timeout=600),
                store.version("s", timeout=600),
                anext(subscription),
                anext(group),
            )
        ]
        await asyncio.sleep(0)
        break_core()
        await store.close(timeout=0.1)
        assert store._engine._sockets.closed
        async with asyncio.timeout(WAIT_MAX_S):
            return [type(end).__name__ for end in await asyncio.gather(*waiting, return_exceptions=True)]

    assert asyncio.run(run()) == ["OutcomeUnknown", "OutcomeUnknown", "Closed", "Closed", "Closed"]
