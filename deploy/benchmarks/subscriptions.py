"""Measures the CPU time that many subscriptions or consumer groups of one store cost, idle and under appends.

    python deploy/benchmarks/subscriptions.py [--subscriptions 1000] [--rate 100] [--seconds 10]
    python deploy/benchmarks/subscriptions.py --groups 2 --groups 20 [--ack-interval 0.1]

Three nodes with 16 partitions are started in a temporary directory (`TMPDIR`). Each subscription has a task that
consumes it, and the appends go to as many streams in turn. The figures are in percent of one core: the three nodes
together, and this process, which also appends. The exit code is 1 if a subscription misses an event.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable
from uuid import uuid4

import click
from own_cluster import cpu_s_of, running
from programs import exit_on_error

import rewind
from rewind import NOW, AsyncDelivery, AsyncGroup, AsyncStore, AsyncSubscription, NewEvent
from rewind.bench.fleet import BenchError
from rewind_node.local.local_cluster import LocalCluster

PARTITIONS = 16
EVENT = NewEvent("Measured", bytes(256))
STREAMS_MIN = 1000  # So even a few readers of all events get them from all partitions.
DELIVERY_TIMEOUT_S = 120.0
Subscribe = Callable[[AsyncStore, str], AsyncSubscription | AsyncGroup]
KINDS: dict[str, Subscribe | None] = {
    "none": None,
    "one stream each": lambda store, stream: store.subscribe_stream(stream, NOW),
    "one prefix each": lambda store, stream: store.subscribe(after=NOW, prefix=stream),
    "all events each": lambda store, _: store.subscribe(after=NOW),
}


async def cpu_percent(cluster: LocalCluster, work: Awaitable[None], seconds: float) -> str:
    """Return the CPU time that the nodes and this process use for work that is planned to take `seconds`."""
    nodes_s, own_s = sum(map(cpu_s_of, cluster.nodes)), time.process_time()
    await work
    nodes_s, own_s = sum(map(cpu_s_of, cluster.nodes)) - nodes_s, time.process_time() - own_s
    return f"nodes {nodes_s / seconds:4.0%}, client {own_s / seconds:4.0%}"


async def measure(
    cluster: LocalCluster, kind: str, subscribe: Subscribe | None, count: int, *, rate: int, seconds: int
) -> str:
    """Return the line of figures for `count` readers of one kind."""
    gets_all = not kind.startswith("one ")
    streams = [f"order-{number:04}" for number in range(max(count, STREAMS_MIN) if gets_all else count)]
    events = rate * seconds
    missing = 0 if subscribe is None else events * (count if gets_all else 1)
    delivered = asyncio.Event()

    async def consume(subscription: AsyncSubscription | AsyncGroup) -> None:
        nonlocal missing
        async for each in subscription:
            if isinstance(each, AsyncDelivery):
                each.ack()
            missing -= 1
            if not missing:
                delivered.set()

    async def append(store: AsyncStore) -> None:
        began_s, futures = time.monotonic(), []
        for number in range(events):
            await asyncio.sleep(began_s + number / rate - time.monotonic())
            futures.append(await store.submit(streams[number % len(streams)], EVENT))
        await asyncio.gather(*futures)
        try:
            if missing:
                await asyncio.wait_for(delivered.wait(), DELIVERY_TIMEOUT_S)
        except TimeoutError:
            raise BenchError(f"{missing} events were not delivered") from None

    async with rewind.connect_async(cluster.servers, timeout=DELIVERY_TIMEOUT_S) as store:
        subscriptions = [await subscribe(store, stream) for stream in streams[:count]] if subscribe else []
        tasks = [asyncio.create_task(consume(subscription)) for subscription in subscriptions]
        await asyncio.sleep(4)  # until all feeds have started, and have moved to the leaders
        idle = await cpu_percent(cluster, asyncio.sleep(seconds), seconds)
        loaded = await cpu_percent(cluster, append(store), seconds)
        for subscription in subscriptions:
            await subscription.close()
        await asyncio.gather(*tasks)
    return f"{kind:16} idle: {idle}   at {rate} events a second: {loaded}"


@click.command()
@click.option("--subscriptions", default=1000, type=click.IntRange(1, 4096), show_default=True)
@click.option("--rate", default=100, type=click.IntRange(1), show_default=True, help="Events a second.")
@click.option("--seconds", default=10, type=click.IntRange(1), show_default=True, help="Length of each measurement.")
@click.option("--groups", multiple=True, type=click.IntRange(1, 40), help="Measure so many groups instead; repeatable.")
@click.option("--ack-interval", default=0.1, type=click.FloatRange(0, 2), show_default=True, help="Of the groups.")
def main(subscriptions: int, rate: int, seconds: int, groups: tuple[int, ...], ack_interval: float) -> None:
    """Measure what subscriptions or groups cost."""

    def join(store: AsyncStore, _: str) -> AsyncGroup:
        return store.group(f"group-{uuid4().hex}", after=NOW, ack_interval=ack_interval)

    rows = [(kind, subscribe, subscriptions) for kind, subscribe in KINDS.items() if not (groups and subscribe)]
    rows += [(f"{count} groups", join, count) for count in groups]
    with exit_on_error("subscriptions"), running("subscriptions", PARTITIONS) as cluster:
        for row in rows:
            click.echo(asyncio.run(measure(cluster, *row, rate=rate, seconds=seconds)))


if __name__ == "__main__":
    main()
