"""A thousand subscriptions of one store, on 16 partitions, while a node is killed."""

import asyncio
import logging
from collections.abc import Callable

import pytest
from real_nodes.cluster import WAIT_MAX_S, RealCluster

import rewind
from rewind import AsyncStore, AsyncSubscription, NewEvent

pytestmark = pytest.mark.processes

STREAMS = [f"order-{number:02}" for number in range(32)]
ROUNDS = 3  # of one event for each stream: before the subscriptions begin, while the node is killed, and after that


def subscribe(store: AsyncStore, number: int) -> tuple[AsyncSubscription, list[str]]:
    """Return a subscription to everything, to a prefix or to a stream, and the streams that it must get."""
    stream = STREAMS[number % len(STREAMS)]
    if number % 3 == 0:
        return store.subscribe(), STREAMS
    return (store.subscribe(prefix=stream) if number % 3 == 1 else store.subscribe_stream(stream)), [stream]


async def collect(subscription: AsyncSubscription, count: int) -> dict[str, list[int]]:
    """Poll until `count` events have arrived, and return their versions by stream."""
    versions: dict[str, list[int]] = {}
    while count > 0:
        for event in await subscription.poll(timeout=WAIT_MAX_S):
            versions.setdefault(event.stream, []).append(event.version)
            count -= 1
    return versions


async def append_round(store: AsyncStore) -> list[str]:
    return [(await store.append(stream, NewEvent("Changed", b""))).token for stream in STREAMS]


@pytest.mark.asyncio
async def test_a_thousand_subscriptions_get_every_event_once_while_a_node_is_killed(
    make_cluster: Callable[..., RealCluster], caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "rewind.client")
    cluster = make_cluster(partitions=16).serve()
    async with rewind.connect_async(cluster.url, timeout=WAIT_MAX_S) as store, asyncio.timeout(2 * WAIT_MAX_S):
        await append_round(store)
        wishes = [subscribe(store, number) for number in range(1000)]
        past = await asyncio.gather(*(collect(each, len(streams)) for each, streams in wishes))
        live = asyncio.gather(*(collect(each, (ROUNDS - 1) * len(streams)) for each, streams in wishes))
        victim = await asyncio.to_thread(cluster.leader, 1)

        await asyncio.gather(append_round(store), asyncio.to_thread(cluster.kill, victim))
        tokens = await append_round(store)

        assert past == [{stream: [1] for stream in streams} for _, streams in wishes]
        assert await live == [{stream: [2, 3] for stream in streams} for _, streams in wishes]
        assert all(rewind.has_reached(wishes[-1][0].checkpoint, token) for token in tokens)
    assert sum("subscription" in record.message for record in caplog.records) < 20
