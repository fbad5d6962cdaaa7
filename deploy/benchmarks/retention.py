"""Measures a context with retention under a steady load: whether files and memory stop growing, and what appends pay.

    python deploy/benchmarks/retention.py [--seconds 600] [--rate 5000] [--max-events 10000] [--json]

Three nodes are started in a temporary directory (`TMPDIR`). Each append creates a stream, with one event of 256 bytes.
Two consumer groups acknowledge every event, and a new client opens a session twice a second. The same load runs first
without retention, on another cluster, for comparison.
"""

import json
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from typing import Any
from uuid import uuid4

import click
import psutil
from maintenance.steady_load import SteadyLoad, figures_between
from own_cluster import MEGABYTE, running
from programs import exit_on_error

import rewind
from rewind.bench.plan import Target
from rewind_node.local.local_cluster import LocalCluster
from rewind_node.storage.data_directory import SHARD
from rewind_node.storage.lmdb_reader import DATA_FILE

CONTEXT = "clicks"
EVENT_BYTES = 256
GROUPS = ("billing", "statistics")
SESSION_INTERVAL_S = 0.5
EARLY_SHARE = 0.3  # Sizes are first taken after this share of the time: three of ten minutes.
BASELINE_S_MAX = 60.0  # The run without retention only grows, so it is kept short.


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


def measure(seconds: float, rate: float, partitions: int, max_events: int | None) -> dict[str, Any]:
    """Run the load on a new cluster, and return the sizes at two times and the appends' figures between them."""
    with running("retention", partitions) as cluster:
        with rewind.connect(cluster.servers) as store:
            store.create_context(CONTEXT)
            if max_events is not None:
                store.set_retention(CONTEXT, max_events=max_events)
        with (
            other_clients(cluster.servers),
            SteadyLoad(Target(cluster.servers, CONTEXT, None), rate, EVENT_BYTES) as load,
        ):
            time.sleep(seconds * EARLY_SHARE)
            early_s, early = time.monotonic(), sizes_of(cluster)
            time.sleep(seconds * (1 - EARLY_SHARE))
            late_s, late = time.monotonic(), sizes_of(cluster)
            appends = figures_between(load.end(), early_s, late_s)
    growth = {f"{name.partition(',')[0]}, growth in %": 100 * (late[name] / early[name] - 1) for name in late}
    return late | growth | appends


@click.command()
@click.option(
    "--seconds", default=600.0, type=click.FloatRange(2), show_default=True, help="Of the run with retention."
)
@click.option("--rate", default=5000.0, type=click.FloatRange(1), show_default=True, help="Appends a second.")
@click.option("--max-events", default=10_000, type=click.IntRange(1), show_default=True, help="In each partition.")
@click.option("--partitions", default=4, type=click.IntRange(1, 64), show_default=True)
@click.option("--json", "as_json", is_flag=True, help="Print one object.")
def main(seconds: float, rate: float, max_events: int, partitions: int, as_json: bool) -> None:
    """Measure a context with retention under a steady load."""
    with exit_on_error("retention"):
        results = {
            "without retention": measure(min(seconds, BASELINE_S_MAX), rate, partitions, None),
            "with retention": measure(seconds, rate, partitions, max_events),
        }
    if as_json:
        click.echo(json.dumps(results))
        return
    for title, figures in results.items():
        click.echo(f"{title}:")
        for name, value in figures.items():
            click.echo(f"  {name:32}{value:12,.1f}")


if __name__ == "__main__":
    main()
