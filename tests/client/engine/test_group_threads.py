"""The threads behind consumer groups: they start late or not at all, and never block a caller forever."""

import asyncio
import errno
import gc
import threading
from collections.abc import Iterator
from dataclasses import replace
from typing import Any

import pytest
from client_lab.threads import in_a_thread
from fakes.server import FakeServer
from waiting import until

import rewind
from rewind import NewEvent
from rewind.engine import loop
from rewind.engine.thread import Engine
from rewind_cluster.protocol.client_messages import Hello

EVENT = NewEvent("T", b"")
WAIT_MAX_S = 20.0


@pytest.fixture
def other_server() -> Iterator[Any]:
    """Serve another cluster."""
    made = FakeServer(nodes=1)
    made.cluster.id = "cluster-2"
    yield made
    made.close()


@pytest.mark.parametrize("bound", ["the wait's own", "the store's timeout"])
def test_a_verdict_does_not_wait_for_ever_for_a_silent_cluster(
    server: Any, monkeypatch: pytest.MonkeyPatch, bound: str
) -> None:
    store = rewind.connect(server.addresses)
    if bound == "the wait's own":
        monkeypatch.setattr("rewind.blocking.group.VERDICT_WAIT_US", 50_000)
    else:
        monkeypatch.setattr("rewind.blocking.group.VERDICT_WAIT_US", 3_600_000_000)
        store._target = replace(store._target, timeout_us=50_000)
    group = store.group("mailer")
    store.append("a", EVENT, timeout=WAIT_MAX_S)
    delivery = next(group)
    for node in server.cluster.nodes:
        node.paused = True
    monkeypatch.setattr("rewind.core.groups.claim.LEASE_TRUST_US", 0)  # whatever was heard is too long ago

    thread, ends = in_a_thread(delivery.ack)
    thread.join(WAIT_MAX_S)
    ended = list(ends)
    store.close(timeout=0.01)

    assert ended == [True]


def test_an_asyncio_groups_thread_greets_nodes_as_a_client_of_its_stores_cluster(
    server: Any, other_server: Any
) -> None:
    (stranger,) = other_server.cluster.nodes
    stranger.up = False

    async def run() -> list[str]:
        store = await rewind.connect_async([*server.addresses, *other_server.addresses])
        for node in server.cluster.nodes:
            node.up = False
        stranger.up = True
        await store.group("mailer")
        until(lambda: bool(greeted()))  # which holds the loop up: nobody but the thread greets meanwhile
        await store.close(timeout=0.01)
        return greeted()

    def greeted() -> list[str]:
        return [each.cluster_id for each in stranger.hears if isinstance(each, Hello)]

    assert set(asyncio.run(run())) == {"cluster-1"}


def test_an_asyncio_group_that_could_not_start_starts_when_it_is_asked_again(
    server: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*_: object) -> None:
        raise OSError(errno.EMFILE, "Too many open files")

    async def run() -> int:
        async with rewind.connect_async(server.addresses) as store, asyncio.timeout(WAIT_MAX_S):
            await store.append("a", EVENT)
            group = store.group("mailer")
            monkeypatch.setattr(loop, "Engine", fail)
            with pytest.raises(OSError, match="Too many open files"):
                await anext(group)
            monkeypatch.setattr(loop, "Engine", Engine)
            return (await anext(group)).event.version

    assert asyncio.run(run()) == 1


@pytest.mark.slow
def test_a_forgotten_asyncio_store_is_collected_though_its_groups_thread_wants_a_lock(server: Any) -> None:
    async def run() -> tuple[rewind.AsyncStore, Engine]:
        store = await rewind.connect_async(server.addresses)
        return store, store._engine.for_groups()

    store, thread = asyncio.run(run())
    wanted, waits = threading.Lock(), threading.Event()

    def log(_: int) -> None:
        waits.set()
        with wanted:  # as that of a logging handler
            pass

    with wanted:
        thread.run_in_core(log)
        assert waits.wait(WAIT_MAX_S)
        with pytest.warns(ResourceWarning):
            del store
        collecting, ends = in_a_thread(gc.collect)
        collecting.join(WAIT_MAX_S)
        collected = len(ends)

    assert collected == 1
    until(lambda: not thread._thread.is_alive())
