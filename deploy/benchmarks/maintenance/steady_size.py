"""The scenario of `retention.py sizes`: a context with `max_events` under a steady load.

Each append creates a stream. Two consumer groups acknowledge every event, and a new client opens a session twice a
second.
"""

import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from uuid import uuid4

import psutil
from own_cluster import MEGABYTE, running
from programs import say

import rewind
from maintenance.steady_load import SteadyLoad, figures_between
from rewind.bench.plan import Target
from rewind_node.local.local_cluster import LocalCluster
from rewind_node.storage.data_directory import SHARD
from rewind_node.storage.lmdb_reader import DATA_FILE

CONTEXT = "clicks"
EVENT_BYTES = 256
GROUPS = ("billing", "statistics")
SESSION_INTERVAL_S = 0.5
SAMPLES = 10
EARLY_SAMPLE = 3  # The last sizes are compared with these: those after three of ten minutes.


def consume(servers: str, name: str, stop: threading.Event) -> None:
    """Acknowledge a group's events until `stop` is set. New sessions keep appending, so there always is a next one."""
    with rewind.connect(servers, context=CONTEXT) as store, store.group(name, skip_expired=True) as group:
        while not stop.is_set():
            for delivery in group.poll(timeout=SESSION_INTERVAL_S):
                delivery.ack()


def open_sessions(servers: str, stop: threading.Event) -> None:
    """Append one event through a new client, again and again, until `stop` is set."""
    while not stop.wait(SESSION_INTERVAL_S):
        with rewind.connect(servers, context=CONTEXT) as store:
            store.append(f"visitor-{uuid4()}", rewind.NewEvent("Visited", b""))


@contextmanager
def other_clients(servers: str) -> Iterator[None]:
    """Run the groups and the short-lived clients within the block."""
    stop = threading.Event()
    tasks: list[Callable[[threading.Event], None]] = [partial(consume, servers, name) for name in GROUPS]
    tasks.append(partial(open_sessions, servers))
    with ThreadPoolExecutor(len(tasks)) as pool:
        futures = [pool.submit(task, stop) for task in tasks]
        try:
            yield
        finally:
            stop.set()
        for future in futures:
            future.result()


def sizes_of(cluster: LocalCluster) -> dict[str, float]:
    """Return the largest database file and the largest memory of a node. Mapped file pages do not count as memory."""
    memories = [psutil.Process(node.pid).memory_info() for node in cluster.nodes]
    return {
        "file, MB": max((node.directory / SHARD / DATA_FILE).stat().st_size for node in cluster.nodes) / MEGABYTE,
        "memory, MB": max(memory.rss - getattr(memory, "shared", 0) for memory in memories) / MEGABYTE,
    }


def measure_sizes(seconds: float, rate: float, partitions: int, max_events: int) -> dict[str, dict[str, float]]:
    """Run the load on a new cluster, and return the sizes at two times and the appends' figures between them."""
    samples = []
    with running("retention", partitions) as cluster:
        with rewind.connect(cluster.servers) as store:
            store.create_context(CONTEXT)
            store.set_retention(CONTEXT, max_events=max_events)
        with (
            other_clients(cluster.servers),
            SteadyLoad(Target(cluster.servers, CONTEXT, None), rate, EVENT_BYTES) as load,
        ):
            for number in range(1, SAMPLES + 1):
                time.sleep(seconds / SAMPLES)
                load.check()
                sizes = sizes_of(cluster)
                samples.append((time.monotonic(), sizes))
                figures = "; ".join(f"{name}: {value:.1f}" for name, value in sizes.items())
                say(f"after {number * seconds / SAMPLES:.0f} s: {figures}")
            slices = load.end()
    (early_s, early), (late_s, late) = samples[EARLY_SAMPLE - 1], samples[-1]
    return {
        "early": early,
        "late": late,
        "growth, %": {name.partition(",")[0]: 100 * (late[name] / early[name] - 1) for name in late},
        "appends in between": figures_between(slices, early_s, late_s),
    }
