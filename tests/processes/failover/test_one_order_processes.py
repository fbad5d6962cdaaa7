"""One order over all partitions on real nodes: with a wrong clock, under load, and while nodes are killed."""

import asyncio
import json
import subprocess
import sys
import threading
from contextlib import ExitStack, contextmanager
from datetime import UTC, datetime
from itertools import count, islice

import pytest
from chaos.clocks import Clock
from chaos.shims import compile_shim
from real_nodes.cluster import RealCluster
from real_nodes.keyed_cluster import command
from waiting import until

import rewind
from rewind import NewEvent
from rewind_node.tools.local.demo import free_port_base

pytestmark = pytest.mark.processes

EVENT = NewEvent("T", b"1")
ORDERS = 2000
TIMEOUT_S = 90


async def place_orders(url):
    """Register customers with one client, and for each let another read it and append an order to another partition."""
    async with (
        rewind.connect_async(url, timeout=TIMEOUT_S) as clerk,
        rewind.connect_async(url, timeout=TIMEOUT_S) as shop,
    ):

        async def place(numbers):
            for number in numbers:
                customer = await clerk.append(f"customer-{number}", EVENT)
                assert [event async for event in shop.read(f"customer-{number}")]
                names = (f"order-{number}-{suffix}" for suffix in count())
                await shop.append(next(name for name in names if shop.partition_of(name) != customer.partition), EVENT)

        await asyncio.gather(*(place(range(first, ORDERS, 100)) for first in range(100)))


def orders_before_their_customers(streams):
    seen, early = set(), 0
    for stream in streams:
        seen.add(stream)
        early += stream.startswith("order-") and f"customer-{stream.split('-')[1]}" not in seen
    assert len(seen) == 2 * ORDERS
    return early


@pytest.mark.parametrize("ahead_s", [0, 1])
def test_no_order_is_read_before_its_customer(make_cluster, tmp_path, ahead_s):
    cluster, clock = make_cluster(partitions=6), Clock(tmp_path / "clock")
    clock.set_wall(ahead_s)
    with pytest.MonkeyPatch.context() as patch:
        for name, value in clock.environment(compile_shim("clock", tmp_path)).items():
            patch.setenv(name, value)
        cluster.start_node(cluster.nodes[0])
    cluster.serve()

    with rewind.connect(cluster.url, timeout=TIMEOUT_S) as store, store.subscribe(ordered=True) as subscription:
        asyncio.run(place_orders(cluster.url))
        live = [event.stream for event in islice(subscription, 2 * ORDERS)]
        read = [event.stream for event in store.read_all(ordered=True)]
        unordered = [event.stream for event in store.read_all(ordered=False)]
    exported = [json.loads(line)["stream"] for line in command("--servers", cluster.servers, "export").out.splitlines()]

    assert orders_before_their_customers(read) == 0
    assert live == exported == read
    assert orders_before_their_customers(unordered) > 0


@contextmanager
def appending(cluster):
    """Append to many streams in a thread, and yield the list of the results so far."""
    results, stop = [], threading.Event()

    def append(store):
        while not stop.wait(0.01):
            futures = [store.submit(f"s-{len(results) + number}", EVENT) for number in range(3)]
            results.extend([future.result() for future in futures])

    with rewind.connect(cluster.url, timeout=TIMEOUT_S) as store:
        thread = threading.Thread(target=append, args=[store])
        thread.start()
        try:
            yield results
        finally:
            stop.set()
            thread.join()


def wait_for_more(results):
    target = len(results) + 30
    until(lambda: len(results) >= target, "more events are appended")


class Tail(subprocess.Popen):
    """`rewind tail --json`, writing into files."""

    def __init__(self, cluster, file, *words):
        self.file, self.log = file, file.with_suffix(".log")
        arguments = ["--servers", cluster.servers, "--timeout", str(TIMEOUT_S), "--json", "tail", *words]
        with self.file.open("wb") as output, self.log.open("wb") as errors:
            super().__init__([sys.executable, "-m", "rewind", *arguments], stdout=output, stderr=errors)

    def __exit__(self, *details):
        self.kill()
        super().__exit__(*details)

    def lines(self):
        return [json.loads(line) for line in self.file.read_text().split("\n")[:-1]]

    def wait_for(self, number):
        """Return the lines without their checkpoints, once there are that many."""
        until(lambda: self.file.read_text().count("\n") >= number, f"{self.file.name} has {number} lines")
        return [line | {"checkpoint": None} for line in self.lines()]


def test_tails_print_the_same_lines_while_nodes_are_killed(cluster, tmp_path):
    with ExitStack() as stack:

        def tail(name, after):
            return stack.enter_context(Tail(cluster, tmp_path / name, "--ordered", "--after", after))

        def kill_and_restart(node):
            cluster.kill(node)
            wait_for_more(results)
            cluster.start_node(node)
            cluster.wait_serving()

        first, stopped = tail("first", "start"), tail("stopped", "start")
        with appending(cluster) as results:
            first.wait_for(30)
            stopped.wait_for(30)
            kill_and_restart(cluster.leader(1))
            stopped.kill()
            stopped.wait(TIMEOUT_S)
            later, resumed = tail("later", "start"), tail("resumed", stopped.lines()[-1]["checkpoint"])
            resumed.wait_for(1)
            kill_and_restart(cluster.leader(2))
        lines, before = first.wait_for(len(results)), stopped.wait_for(0)

        assert later.wait_for(len(results)) == before + resumed.wait_for(len(results) - len(before)) == lines
    expected = sorted((each.timestamp, each.partition, each.position) for each in results)
    assert [(int(line["timestamp"]), line["partition"], line["position"]) for line in lines] == expected


def test_under_load_until_and_after_give_each_event_once(cluster):
    with ExitStack() as stack:
        store = stack.enter_context(rewind.connect(cluster.url, timeout=TIMEOUT_S))
        readers = []
        with appending(cluster) as results:
            for _ in range(3):
                wait_for_more(results)
                time = datetime.now(UTC)
                past = list(store.read_all(until=time))
                readers.append((past, stack.enter_context(store.subscribe(after=time, ordered=True))))
            wait_for_more(results)
        everything = list(store.read_all(ordered=True))

        assert len(everything) == len(results)
        for past, subscription in readers:
            assert past + list(islice(subscription, len(everything) - len(past))) == everything


class UnreplicatedCluster(RealCluster):
    """Nodes of which each is the majority of one partition."""

    def _flags(self, node):
        return [*super()._flags(node), "--replication-factor", "1"]


def test_a_partition_without_a_majority_stops_only_ordered_readers(tmp_path):
    with ExitStack() as stack:
        cluster = UnreplicatedCluster(tmp_path / "cluster", nodes=3, partitions=3, port_base=free_port_base(3))
        store = stack.enter_context(rewind.connect(stack.enter_context(cluster).serve().url, timeout=TIMEOUT_S))
        first, last = (next(name for name in map(str, count()) if store.partition_of(name) == each) for each in (1, 3))
        ordered = stack.enter_context(Tail(cluster, tmp_path / "ordered", "--ordered", "--after", "start"))
        unordered = stack.enter_context(Tail(cluster, tmp_path / "unordered", "--after", "start"))
        store.append(last, EVENT)
        ordered.wait_for(1)
        unordered.wait_for(1)
        node = cluster.leader(3)

        cluster.kill(node)
        store.append(first, [NewEvent("T", b"1") for _ in range(10)])

        assert len(unordered.wait_for(11)) == 11
        assert len(list(store.read_all(limit=10, ordered=False))) == 10
        assert len(list(store.read_all(limit=10, consistency="any"))) == 10
        reason = "10 events wait for partition 3, which has had no leader for"
        until(lambda: reason in ordered.log.read_text(), "the ordered tail says why it has stopped")
        assert len(ordered.lines()) == 1
        cluster.start_node(node)
        store.append(last, EVENT)
        assert [line["stream"] for line in ordered.wait_for(12)] == [last, *[first] * 10, last]
