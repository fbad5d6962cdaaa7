"""Measures the CPU time that `rewind gateway` takes for a call, beside that of the Python client for the same call.

    python tests/benchmarks/gateway_cost.py [--events 200000] [--rounds 3]

Three nodes with four partitions and a gateway are started in a temporary directory (`TMPDIR`). Events have 256 bytes of
JSON. Reads and subscriptions are in one order on both sides. The figures are medians of the rounds, and include the
processes' I/O threads. The last column is what one core of a gateway carries at that cost.
Groups get events of different streams, so that their pages are full. A second table has the delay from the start of
an append to the arrival of its event at a waiting consumer.
"""

import asyncio
import http.client
import json
import statistics
import subprocess
import sys
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from typing import Any
from urllib.parse import urlencode, urlsplit
from uuid import uuid4

import click
import psutil
from own_cluster import running
from programs import exit_on_error
from tables import conditions, rounded

import rewind
from rewind import AsyncStore, NewEvent
from rewind.bench.fleet import BenchError
from rewind_node.tools.local.parent_death import dying_with_this_process

DATA = {"text": "x" * 245}
DATA_BYTES = json.dumps(DATA, separators=(",", ":")).encode()
BATCH = 100
IN_FLIGHT = 32
EVENTS_PER_SINGLE = 50  # A single append costs about as much as this many events in batches, so fewer are made.
POLLED_SHARE = 5  # Groups get one in this many events, each in a stream of its own.
POLL_LIMITS = (100, 10)
DELAYS = 100
PAUSE_S = 0.02  # A consumer is waiting again after this time.
TIMEOUT_S = 120
BATCHES, SUBSCRIPTION, READ, SINGLES = (
    "an event in appends of 100",
    "an event of a subscription",
    "an event of a read of the context",
    "an append of one event",
)


class Direct:
    """The workloads on the Python client."""

    def __init__(self, store: AsyncStore) -> None:
        self._store = store

    async def append(self, count: int, size: int) -> None:
        """Make `count` appends of `size` events, each to a new stream."""
        # The events are made beforehand, because the gateway's callers make theirs in another process.
        events = [NewEvent("Measured", DATA_BYTES)] * size

        async def write(share: range) -> None:
            for number in share:
                await self._store.append(f"s{size}-{number}", events, rewind.NO_STREAM)

        await asyncio.gather(*(write(range(first, count, IN_FLIGHT)) for first in range(IN_FLIGHT)))

    async def follow(self, count: int) -> None:
        """Take `count` events from a subscription."""
        async with self._store.subscribe(ordered=True) as subscription:
            for _ in range(count):
                await anext(subscription)

    async def read(self) -> None:
        """Read the whole context."""
        async for _ in self._store.read_all(ordered=True):
            pass

    async def consume(self, prefix: str, count: int, limit: int, on_page: Callable[[], None] = lambda: None) -> None:
        """Take and acknowledge `count` events as a new group."""
        async with self._store.group(f"{prefix}{limit}", prefix=prefix) as group:
            while count > 0:
                for delivery in await group.poll(limit, TIMEOUT_S):
                    delivery.ack()
                    count -= 1
                on_page()


def in_thread[**P, T](function: Callable[P, T]) -> Callable[P, Coroutine[Any, Any, T]]:
    """Turn a blocking function into a coroutine function."""
    return lambda *arguments, **options: asyncio.to_thread(function, *arguments, **options)


class OverHttp:
    """The same workloads through a gateway."""

    def __init__(self, url: str, context: str) -> None:
        self._address = urlsplit(url).netloc
        self._context = context

    def _connect(self) -> closing[http.client.HTTPConnection]:
        return closing(http.client.HTTPConnection(self._address, timeout=TIMEOUT_S))

    def _call(self, to: http.client.HTTPConnection, route: str, body: object = None, **query: str) -> Any:
        target = f"/v1/{route}?{urlencode({'context': self._context, **query})}"
        if body is None:
            to.request("GET", target)
        else:
            to.request("POST", target, json.dumps(body).encode(), {"Content-Type": "application/json"})
        response = to.getresponse()
        if response.status != http.client.OK:
            raise BenchError(f"the gateway answered {response.read().decode()}")
        return response

    @in_thread
    def append(self, count: int, size: int) -> None:
        """Make `count` appends of `size` events, each to a new stream."""

        def write(share: range) -> None:
            with self._connect() as connection:
                for number in share:
                    events = [{"id": str(uuid4()), "type": "Measured", "data": DATA} for _ in range(size)]
                    body = {"stream": f"s{size}-{number}", "expected": 0, "events": events}
                    self._call(connection, "append", body).read()

        with ThreadPoolExecutor(IN_FLIGHT) as pool:
            list(pool.map(write, (range(first, count, IN_FLIGHT) for first in range(IN_FLIGHT))))

    @in_thread
    def follow(self, count: int) -> None:
        """Take `count` events from a subscription."""
        with self._connect() as connection, self._call(connection, "subscribe") as response:
            while count > 0:
                if not (line := response.readline()):
                    raise BenchError("the gateway has ended the subscription")
                count -= line.count(b'"type":"Measured"')

    @in_thread
    def read(self) -> int:
        """Read the whole context, and return the number of events."""
        page: dict[str, Any] = {"more": True, "checkpoint": "start"}
        count = 0
        with self._connect() as connection:
            while page["more"]:
                page = json.load(self._call(connection, "read-all", after=page["checkpoint"]))
                count += len(page["events"])
        return count

    @in_thread
    def consume(self, prefix: str, count: int, limit: int, on_page: Callable[[], None] = lambda: None) -> None:
        """Take and acknowledge `count` events as a new group."""
        query = {"group": f"{prefix}{limit}", "prefix": prefix}
        receipts: list[str] = []
        with self._connect() as connection:
            while count > 0:
                page = json.load(self._call(connection, "poll", {"ack": receipts}, limit=str(limit), **query))
                if receipts := [each["receipt"] for each in page["events"]]:
                    count -= len(receipts)
                    on_page()
            self._call(connection, "poll", {"ack": receipts}, limit="0", **query).read()


async def fill_for_groups(store: AsyncStore, count: int) -> None:
    """Append at least `count` events, each to a stream of its own."""
    event = NewEvent("Measured", DATA_BYTES)
    for first in range(0, count, BATCH):
        await store.append_many([(f"polled{{{first}}}{number}", event, rewind.NO_STREAM) for number in range(BATCH)])


async def delays_ms(side: Direct | OverHttp, store: AsyncStore) -> list[float]:
    """Return the delays from the start of an append to the arrival of its event at a waiting consumer."""
    loop, arrivals = asyncio.get_running_loop(), asyncio.Queue[float]()

    def on_page() -> None:
        loop.call_soon_threadsafe(arrivals.put_nowait, time.perf_counter())

    delays, warm_up = [], DELAYS // 5  # The first ones include the claims on the partitions.
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(side.consume("late", warm_up + DELAYS, 10, on_page))
        for number in range(warm_up + DELAYS):
            await asyncio.sleep(PAUSE_S)
            began_s = time.perf_counter()
            await store.append(f"late-{number}", NewEvent("Measured", DATA_BYTES), rewind.NO_STREAM)
            delays.append((await arrivals.get() - began_s) * 1e3)
    return delays[warm_up:]


async def costs_us(
    side: Direct | OverHttp, store: AsyncStore, events: int, cpu_s: Callable[[], float]
) -> dict[str, float]:
    """Run the workloads in the context of `store`, and return the CPU time for each unit of them."""

    async def cost_us(workload: Awaitable[object], units: int) -> float:
        before_s = cpu_s()
        await workload
        return (cpu_s() - before_s) * 1e6 / units

    singles, polled = events // EVENTS_PER_SINGLE, events // POLLED_SHARE
    costs = {
        BATCHES: await cost_us(side.append(events // BATCH, BATCH), events),
        SUBSCRIPTION: await cost_us(side.follow(events), events),
        READ: await cost_us(side.read(), events),
        SINGLES: await cost_us(side.append(singles, 1), singles),
    }
    await fill_for_groups(store, polled)
    for limit in POLL_LIMITS:
        name = f"an event of a group, polled {limit} at a time and acknowledged"
        costs[name] = await cost_us(side.consume("polled", polled, limit), polled)
    return costs


@contextmanager
def gateway_of(servers: str, python: str = sys.executable) -> Iterator[tuple[str, psutil.Process]]:
    """Run a gateway, and yield its URL and its process."""
    options = ("--servers", servers, "--credentials", "", "--timeout", str(TIMEOUT_S))
    command = dying_with_this_process([python, "-m", "rewind", *options, "gateway", "--listen", "127.0.0.1:0"])
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout is not None
            if not (url := process.stdout.readline().strip()):
                raise BenchError("the gateway did not start")
            yield url, psutil.Process(process.pid)
        finally:
            process.kill()


async def measure(servers: str, url: str, gateway: psutil.Process, events: int, rounds: int) -> list[str]:
    """Return the lines of the tables."""
    samples: dict[str, list[tuple[float, float]]] = defaultdict(list)
    delays: dict[str, list[float]] = defaultdict(list)
    async with rewind.connect_async(servers, timeout=TIMEOUT_S, credentials="") as store:
        for number in range(rounds):
            direct, over_http = [(await store.create_context(f"{side}-{number}")).name for side in ("direct", "http")]
            async with store.with_context(direct) as own:
                alone = await costs_us(Direct(own), own, events, time.process_time)
                delays["a member in Python"] += await delays_ms(Direct(own), own)
            async with store.with_context(over_http) as own:
                side = OverHttp(url, over_http)
                through = await costs_us(side, own, events, lambda: sum(gateway.cpu_times()[:2]))
                delays["a worker that polls the gateway"] += await delays_ms(side, own)
            for name in alone:
                samples[name].append((alone[name], through[name]))
    lines = ["| µs of CPU time for | client | gateway | ratio | a second |", "|---|--:|--:|--:|--:|"]
    for name, pairs in samples.items():
        client_us, gateway_us = (statistics.median(column) for column in zip(*pairs, strict=True))
        rate = rounded(1e6 / gateway_us) if gateway_us else "too short to measure"
        costs = " | ".join(map(rounded, (client_us, gateway_us, gateway_us / client_us)))
        lines.append(f"| {name} | {costs} | {rate} |")
    lines += ["", "| ms from an append to | median | 99th percentile |", "|---|--:|--:|"]
    for name, values in delays.items():
        median, tail = statistics.median(values), statistics.quantiles(values, n=100)[-1]
        lines.append(f"| {name} | {rounded(median)} | {rounded(tail)} |")
    return lines


@click.command()
@click.option("--events", default=200_000, type=click.IntRange(BATCH), show_default=True, help="For each workload.")
@click.option("--rounds", default=3, type=click.IntRange(1), show_default=True)
def main(events: int, rounds: int) -> None:
    """Measure what the HTTP gateway costs."""
    with exit_on_error("gateway_cost"), running("gateway_cost", 4) as cluster, gateway_of(cluster.servers) as gateway:
        click.echo("\n".join(asyncio.run(measure(cluster.servers, *gateway, events // BATCH * BATCH, rounds))))
    click.echo(conditions())


if __name__ == "__main__":
    main()
