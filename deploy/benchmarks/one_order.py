"""Measures what one order over all partitions costs: each load runs without and with `ordered=True`, in turn.

    python deploy/benchmarks/one_order.py [--partitions 16,64] [--events 500000] [--rounds 3] [--subscribers 100]

For each number of partitions, three nodes are started in a temporary directory (`TMPDIR`), and `rewind bench read`
measures the catch-up speed. The first cluster also runs `rewind bench subscribe`, and serves many subscribers, each
with a connection of its own. The figures are medians. The exit code is 1 if a reader misses an event.
"""

import asyncio
import json
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import AsyncExitStack
from functools import partial
from statistics import median
from typing import Any

import click
from own_cluster import cpu_s_of, running
from programs import exit_on_error, numbers

import rewind
from rewind import NOW, AsyncSubscription, NewEvent
from rewind.bench.fleet import BenchError
from rewind_cluster.names import PARTITIONS_MAX
from rewind_node.local.local_cluster import LocalCluster, fetch

EVENT = NewEvent("Measured", bytes(256))
SHARED_RATE = 50  # The rate for many subscribers is low, because one process has to keep up with all of them.
TIMEOUT_S = 120.0
METRICS_AGE_S = 1.5  # A node refreshes its `/metrics` every second.

Figures = dict[str, float]


def bench(cluster: LocalCluster, *words: str, ordered: bool) -> Any:
    """Run a workload of `rewind bench` once, and return its report."""
    command = [sys.executable, "-m", "rewind", "--servers", cluster.servers, "--json", "bench", *words, "--runs", "1"]
    command += ["--ordered"] if ordered else []
    result = subprocess.run(command, capture_output=True, text=True, check=False)  # noqa: S603 - our own program
    if result.returncode:
        raise BenchError(f"rewind bench {words[0]} has failed: {result.stderr.strip()}")
    return json.loads(result.stdout)


def read(cluster: LocalCluster, events: int, ordered: bool) -> Figures:
    """Return the speed of a catch-up read."""
    figures = bench(cluster, "read", "--events", str(events), "--warm-up", "0", ordered=ordered)["figures"]
    return {
        "read, events a second": figures["read events a second"]["median"],
        "read, CPU µs an event, client and nodes": figures["processor time of all, µs/event"]["median"],
    }


def subscribe(cluster: LocalCluster, rate: int, seconds: float, ordered: bool) -> Figures:
    """Return the latencies of live delivery after the acknowledgement, and of the appends meanwhile."""
    words = "subscribe", "--rate", str(rate), "--seconds", str(seconds), "--warm-up", str(seconds / 5)
    latency = bench(cluster, *words, ordered=ordered)["latency_ms"]
    return {
        f"delivery at {rate} a second, p50 ms": latency["delivery"]["p50"],
        f"delivery at {rate} a second, p99 ms": latency["delivery"]["p99"],
        "append meanwhile, p50 ms": latency["append"]["p50"],
        "append and delivery, sum of their p50, ms": latency["append"]["p50"] + latency["delivery"]["p50"],
    }


def cuts_total(cluster: LocalCluster) -> float:
    """Return how many requests for cuts the nodes have accepted."""
    time.sleep(METRICS_AGE_S)
    total = 0.0
    for node in cluster.nodes:
        with fetch(node, "/metrics") as response:
            lines = response.read().decode().splitlines()
        total += sum(float(line.split()[-1]) for line in lines if line.startswith("rewind_cuts_total"))
    return total


async def serve_many(cluster: LocalCluster, subscribers: int, seconds: float, ordered: bool) -> Figures:
    """Return the load of a node while many subscribers follow a trickle of events."""
    events = int(SHARED_RATE * seconds)

    async def consume(subscription: AsyncSubscription) -> None:
        for _ in range(events):
            await anext(subscription)

    async with AsyncExitStack() as stack:
        connect = partial(rewind.connect_async, cluster.servers, timeout=TIMEOUT_S)
        writer, *stores = [await stack.enter_async_context(connect()) for _ in range(subscribers + 1)]
        subscriptions = [await store.subscribe(after=NOW, ordered=ordered) for store in stores]
        cuts = await asyncio.to_thread(cuts_total, cluster)
        consumers = asyncio.gather(*map(consume, subscriptions))
        began_s, cpu_s, appends = time.monotonic(), sum(map(cpu_s_of, cluster.nodes)), []
        for number in range(events):
            await asyncio.sleep(began_s + number / SHARED_RATE - time.monotonic())
            appends.append(await writer.submit(f"order-{number}", EVENT))
        try:
            await asyncio.wait_for(asyncio.gather(consumers, *appends), TIMEOUT_S)
        except TimeoutError:
            raise BenchError("a subscriber has missed an event") from None
        cpu_s, node_s = sum(map(cpu_s_of, cluster.nodes)) - cpu_s, (time.monotonic() - began_s) * len(cluster.nodes)
        cuts = await asyncio.to_thread(cuts_total, cluster) - cuts
    return {
        f"{subscribers} subscribers, % of a core per node": 100 * cpu_s / node_s,
        f"{subscribers} subscribers, cuts a second per node": cuts / node_s,
    }


def many_subscribers(cluster: LocalCluster, subscribers: int, seconds: float, ordered: bool) -> Figures:
    """Run `serve_many`."""
    return asyncio.run(serve_many(cluster, subscribers, seconds, ordered))


def compare(partitions: int, measure: Callable[[bool], Figures], rounds: int) -> None:
    """Print a line for each figure of a measurement: unordered, ordered, and their ratio."""
    results = [(measure(False), measure(True)) for _ in range(rounds)]
    for name in results[0][0]:
        plain, ordered = (median(each[side][name] for each in results) for side in (0, 1))
        ratio = f"{ordered / plain:.2f}" if round(plain, 1) else "-"  # Delivery can precede the acknowledgement.
        click.echo(f"{partitions:>10}  {name:44}{plain:>12,.1f}{ordered:>12,.1f}{ratio:>8}")


@click.command()
@click.option("--partitions", default="16,64", callback=partial(numbers, 1, PARTITIONS_MAX), show_default=True)
@click.option("--events", default=50_000, type=click.IntRange(1), show_default=True, help="Events to read.")
@click.option("--rounds", default=3, type=click.IntRange(1), show_default=True)
@click.option("--rate", default=1000, type=click.IntRange(1), show_default=True, help="Live events a second.")
@click.option("--seconds", default=5.0, type=click.FloatRange(0.1), show_default=True, help="Of each live measurement.")
@click.option("--subscribers", default=100, type=click.IntRange(1), show_default=True)
def main(partitions: list[int], events: int, rounds: int, rate: int, seconds: float, subscribers: int) -> None:
    """Measure what one order over all partitions costs."""
    click.echo(f"{'partitions':>10}  {'':44}{'unordered':>12}{'ordered':>12}{'ratio':>8}")
    with exit_on_error("one_order"):
        for count in partitions:
            with running("one-order", count) as cluster:
                read(cluster, events, ordered=False)  # This first read also appends the events.
                compare(count, partial(read, cluster, events), rounds)
                if count == partitions[0]:
                    compare(count, partial(subscribe, cluster, rate, seconds), rounds)
                    compare(count, partial(many_subscribers, cluster, subscribers, seconds), rounds)


if __name__ == "__main__":
    main()
