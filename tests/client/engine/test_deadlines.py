"""Every call ends by its timeout, whatever has happened to the I/O thread or the clock."""

import asyncio
import logging
import os
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any
from uuid import UUID

import pytest
from client_lab.threads import in_a_thread
from freezegun import freeze_time

import rewind
from rewind import NewEvent
from rewind.core.core import Core
from rewind.engine.pending_calls import PendingCalls
from rewind_node.testing import MemoryCluster

pytestmark = pytest.mark.timeout(60)  # a failure here is a hang

EVENT = NewEvent("T", b"")
NAMED = NewEvent("T", b"", UUID(int=1))
SOON = 0.05

CALLS: dict[str, tuple[Callable[[rewind.Store], object], type[Exception]]] = {
    "append": (lambda store: store.append("s", EVENT, timeout=SOON), rewind.OutcomeUnknown),
    "append_many": (lambda store: store.append_many([("s", EVENT, 0)], timeout=SOON), rewind.OutcomeUnknown),
    "result": (lambda store: store.submit("s", EVENT, timeout=SOON).result(), rewind.OutcomeUnknown),
    "exception": (lambda store: store.submit("s", EVENT, timeout=SOON).exception(600), rewind.OutcomeUnknown),
    "read": (lambda store: list(store.read("s", timeout=SOON)), rewind.DeadlineExceeded),
    "read_all": (lambda store: list(store.read_all(timeout=SOON)), rewind.DeadlineExceeded),
    "streams": (lambda store: list(store.streams(timeout=SOON)), rewind.DeadlineExceeded),
    "version": (lambda store: store.version("s", timeout=SOON), rewind.DeadlineExceeded),
    "marks": (lambda store: store.marks(timeout=SOON), rewind.DeadlineExceeded),
    "subscribe": (lambda store: store.subscribe(after=rewind.NOW, timeout=SOON), rewind.DeadlineExceeded),
    "group": (lambda store: store.group("g", after=rewind.NOW, timeout=SOON), rewind.DeadlineExceeded),
    "subscribe_stream": (lambda store: store.subscribe_stream("s", rewind.NOW, timeout=SOON), rewind.DeadlineExceeded),
    "group_status": (lambda store: store.group_status("g", timeout=SOON), rewind.DeadlineExceeded),
    "idempotent": (lambda store: store.append("s", NAMED, timeout=SOON, idempotent=True), rewind.OutcomeUnknown),
    "create_context": (lambda store: store.create_context("c", timeout=SOON), rewind.OutcomeUnknown),
    "with_context": (lambda store: store.with_context("default", timeout=SOON), rewind.Unavailable),
}


@pytest.fixture
def store(server: Any) -> Iterator[rewind.Store]:
    with rewind.connect(server.addresses) as store:
        yield store


@contextmanager
def stuck(store: rewind.Store) -> Iterator[None]:
    """Block the store's I/O thread, as a callback may."""
    is_stuck, may_go_on = threading.Event(), threading.Event()
    store._engine.run_in_core(lambda _: (is_stuck.set(), may_go_on.wait()))
    is_stuck.wait()
    try:
        yield
    finally:
        may_go_on.set()


def test_every_call_ends_while_the_thread_is_stuck_and_is_not_sent_later(server: Any, store: rewind.Store) -> None:
    with stuck(store):
        threads = {name: in_a_thread(lambda call=call: call(store)) for name, (call, _) in CALLS.items()}
        for thread, _ in threads.values():
            thread.join()

    assert {name: type(end) for name, (_, [end]) in threads.items()} == {name: end for name, (_, end) in CALLS.items()}
    assert store.append("s", EVENT).version == 1
    assert "c" not in server.cluster.contexts


def test_a_future_with_a_shorter_timeout_of_its_own_stays_pending(store: rewind.Store) -> None:
    with stuck(store):
        future = store.submit("s", EVENT)
        with pytest.raises(TimeoutError):
            future.result(0.01)

    assert future.result().version == 1


@pytest.mark.slow
@pytest.mark.parametrize("way", ["append", "submit"])
def test_an_append_that_was_written_while_its_caller_gave_up_is_repeated_once(
    store: rewind.Store, monkeypatch: pytest.MonkeyPatch, way: str
) -> None:
    def append(timeout: float) -> int:
        made = getattr(store, way)("s", EVENT, timeout=timeout)
        return (made.result() if way == "submit" else made).version

    store.append("s", NewEvent("First", b""))
    may_go_on, received = threading.Event(), Core.received
    monkeypatch.setattr(Core, "received", lambda *message: may_go_on.wait() and received(*message))
    with pytest.raises(rewind.OutcomeUnknown, match="I/O thread"):
        append(0.3)
    may_go_on.set()

    assert [append(10), append(10)] == [2, 3]


@pytest.mark.slow
def test_an_answer_that_the_thread_has_not_passed_on_is_taken(
    store: rewind.Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    may_go_on, tell = threading.Event(), PendingCalls.complete
    monkeypatch.setattr(PendingCalls, "complete", lambda *calls: may_go_on.wait() and tell(*calls))

    result = store.append("s", EVENT, timeout=1)
    may_go_on.set()

    assert result.version == 1


@pytest.mark.slow
def test_a_log_handler_whose_lock_the_caller_holds_cannot_hang_it(server: Any, caplog: Any) -> None:
    caplog.set_level(logging.INFO, "rewind.client")  # the I/O thread logs each connection

    with caplog.handler.lock, pytest.raises(rewind.Unavailable, match="log handler"):
        rewind.connect(server.addresses, timeout=SOON)


@pytest.mark.slow
def test_polls_and_closing_return_and_consumers_end_while_the_thread_is_stuck(store: rewind.Store) -> None:
    subscription, group = store.subscribe(), store.group("g")

    with stuck(store):
        assert subscription.poll(timeout=SOON) == group.poll(timeout=SOON) == []
        store.close(timeout=SOON)
        for consumer in (subscription, group):
            with pytest.raises(rewind.Closed):
                next(consumer)


def test_a_fork_is_noticed_without_the_hooks_of_python(store: rewind.Store, monkeypatch: pytest.MonkeyPatch) -> None:
    with stuck(store), monkeypatch.context() as child:
        future = store.submit("s", EVENT)
        for module in ("ownership", "thread", "deadlines"):  # all that a fork in C changes, as under uWSGI
            child.setattr(f"rewind.engine.{module}.getpid", lambda: os.getpid() + 1)

        for call in (future.result, *(lambda call=call: call(store) for call, _ in CALLS.values())):
            with pytest.raises(rewind.Closed, match="after a fork"):
                call()


def test_a_blocking_store_works_and_times_out_in_frozen_time() -> None:
    with freeze_time("2024-01-01"), MemoryCluster(partitions=1) as cluster, rewind.connect(cluster.url) as store:
        store.append("s", EVENT)
        with store.group("g") as group:
            assert next(group).nack(retry_after=0.01)
            assert next(group).ack()
        with cluster.storage_full(), pytest.raises(rewind.StorageFull):
            store.append("s", EVENT, timeout=0.3)


def test_an_asyncio_store_works_and_times_out_while_the_timers_of_its_loop_stand_still(server: Any) -> None:
    async def run() -> int:
        async with rewind.connect_async(server.addresses) as store:
            await store.append("s", EVENT)
            with freeze_time("1970-01-01"):
                await store.append("s", EVENT)
                async with store.subscribe(prefix="none") as subscription, store.group("g", prefix="none") as group:
                    assert await subscription.poll(timeout=SOON) == await group.poll(timeout=SOON) == []
                server.cluster.leading(store.partition_of("s")).paused = True
                with pytest.raises(rewind.DeadlineExceeded):
                    await store.version("s", timeout=SOON)
                pending = await store.submit("s", EVENT, timeout=600)
                await store.close(timeout=SOON)
            assert isinstance(pending.exception(), rewind.RewindError)
            return server.cluster.appended

    assert asyncio.run(run()) == 2
