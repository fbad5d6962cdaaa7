"""Measures CPU time and memory at a size and at ten times that, along each axis on which a store grows.

    python tests/benchmarks/growth.py [--axes events,tags] [--scale 0.1]

Each size gets a new cluster in a temporary directory (`TMPDIR`). Appends have one event each, except those that make
the history of command IDs. A ratio near 1 means that the cost does not depend on the size.
"""

import logging
import mmap
import os
import re
import shutil
import statistics
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import timedelta
from itertools import islice
from pathlib import Path
from random import Random
from tempfile import gettempdir
from typing import Any, NamedTuple

import click
from own_cluster import MEGABYTE, check_disk_space, cpu_s_of, running, status_of
from programs import exit_on_error, say
from tables import OUTPUT, conditions, publish, rounded

import rewind
from rewind import Match, NewEvent
from rewind.app import Codec, Commands
from rewind.app.frozen_formats.command_ids import event_ids, key_of
from rewind.bench.fleet import BenchError
from rewind.bench.machine import anonymous_bytes, sample_machine_load
from rewind_node.tools.local.local_cluster import LocalCluster, LocalNode, fetch

TIMEOUT_S = 600
EVENT_BYTES = 256
STREAM_EVENTS = 20
IN_FLIGHT = 512
SAMPLES = 1000  # The nodes' CPU time has steps of 10 ms, so a short operation is repeated so often.
ROUNDS = 5  # The median of so many rounds counts.
SNAPSHOT_PAUSE_S = 11  # A partition begins a compaction at most every 10 s.

Figures = dict[str, float]


@dataclass
class Added:
    """The event of the commands."""

    amount: int


@contextmanager
def serving(partitions: int, nodes: int = 1) -> Iterator[tuple[LocalCluster, rewind.Store]]:
    """Run a cluster, and connect to it."""
    with running("growth", partitions, nodes) as cluster, rewind.connect(cluster.servers, timeout=TIMEOUT_S) as store:
        yield cluster, store


def append_all(appends: Iterable[tuple[rewind.Store, str, NewEvent]]) -> None:
    """Append events one by one, pipelined."""
    pending = deque[Any]()
    for store, stream, event in appends:
        pending.append(store.submit(stream, event))
        if len(pending) > IN_FLIGHT:
            pending.popleft().result()
    for future in pending:
        future.result()


def in_threads(action: Callable[[str], object], names: Iterable[str]) -> None:
    """Call a function for each name, several at a time."""
    with ThreadPoolExecutor(16) as pool:
        deque(pool.map(action, names), maxlen=0)


def wait_until(condition: Callable[[], object], what: str) -> float:
    """Return the seconds until a condition holds."""
    began_s = time.monotonic()
    while not condition():
        if time.monotonic() - began_s > TIMEOUT_S:
            raise BenchError(f"gave up waiting until {what}")
        time.sleep(0.05)
    return time.monotonic() - began_s


def cpu_s_for(node: LocalNode, action: Callable[[], object]) -> float:
    """Return the CPU time that a node uses during a call."""
    began_s = cpu_s_of(node)
    action()
    return cpu_s_of(node) - began_s


def cpu_ms_each(node: LocalNode, action: Callable[[], object]) -> float:
    """Return a node's CPU time for one of many calls."""
    rounds = (cpu_s_for(node, lambda: [action() for _ in range(SAMPLES)]) for _ in range(ROUNDS))
    return 1000 * statistics.median(rounds) / SAMPLES


def idle_percent(node: LocalNode, seconds: float = 10) -> float:
    """Return the share of a core that an idle node uses."""
    return 100 * cpu_s_for(node, lambda: time.sleep(seconds)) / seconds


def settle(node: LocalNode) -> None:
    """Wait for the end of a node's background work."""
    wait_until(lambda: idle_percent(node, 1) < 10, "the node is idle")


def restart(cluster: LocalCluster) -> Figures:
    """Restart the only node, and return what that costs."""
    (node,) = cluster.nodes
    node.stop()
    cluster.start_node(node)
    cluster.wait_ready(TIMEOUT_S)
    return {"a start, CPU s": cpu_s_of(node), "memory after a start, MB": anonymous_bytes(node.pid) / MEGABYTE}


def metric(node: LocalNode, pattern: str) -> dict[str, float]:
    """Return the values of a node's metrics that match a pattern, by its one group."""
    with fetch(node, "/metrics") as answer:
        return {key: float(value) for key, value in re.findall(rf"(?m)^{pattern} (\S+)$", answer.read().decode())}


def turns(node: LocalNode) -> dict[str, float]:
    """Return how many of a node's turns took at most so many seconds."""
    return metric(node, r'rewind_turn_seconds_bucket\{le="(.*)"\}')


def longest_turn_ms(before: dict[str, float], after: dict[str, float]) -> float:
    """Return the upper bound of the longest turn between two readings of the histogram."""
    added = {float(bound): count - before[bound] for bound, count in after.items()}
    return 1000 * min(bound for bound, count in added.items() if count == max(added.values()))


def events(size: int) -> Figures:
    """Measure a store of so many events, in streams that are written a thousand at a time."""
    check_disk_space(Path(gettempdir()), 2.0 * size * EVENT_BYTES, "lower --scale", nodes=1)
    random, streams = Random(1), size // STREAM_EVENTS

    def event() -> NewEvent:
        return NewEvent("Measured", random.randbytes(EVENT_BYTES))

    with serving(4) as (cluster, store):
        (node,) = cluster.nodes
        numbers = (each // (1000 * STREAM_EVENTS) * 1000 + each % 1000 for each in range(size))
        fill_s = cpu_s_for(node, lambda: append_all((store, f"s{number}", event()) for number in numbers))
        settle(node)
        figures = {
            "a pipelined append, CPU µs": 1e6 * fill_s / size,
            "memory after the appends, MB": anonymous_bytes(node.pid) / MEGABYTE,
            "disk for an event, bytes": sum(each.stat().st_size for each in node.directory.rglob("*.mdb")) / size,
        } | restart(cluster)
        return figures | {
            "an append to a new stream, CPU ms": cpu_ms_each(
                node, lambda: store.append(f"n{random.random()}", event())
            ),
            "a read of a stream, CPU ms": cpu_ms_each(node, lambda: list(store.read(f"s{random.randrange(streams)}"))),
            "listing a stream, CPU µs": 1e6 * cpu_s_for(node, lambda: list(store.streams(prefix="s"))) / streams,
        }


def tags(size: int) -> Figures:
    """Measure a store of so many events, each with a tag of its own and one of a hundred others."""
    random = Random(1)
    with serving(1) as (cluster, store):
        (node,) = cluster.nodes
        tagged = (NewEvent("Tagged", b"{}", tags=[f"order:{each}", f"shop:{each % 100}"]) for each in range(size))
        fill_s = cpu_s_for(node, lambda: append_all((store, f"s{number}", each) for number, each in enumerate(tagged)))
        settle(node)

        def read() -> None:
            list(store.read_all(query=Match(tags=[f"order:{random.randrange(size)}"])))

        figures = {"a pipelined append, CPU µs": 1e6 * fill_s / size} | restart(cluster)
        return figures | {"a read by a unique tag, CPU ms": cpu_ms_each(node, read)}


def command_ids(size: int) -> Figures:
    """Measure commands with an ID on a stream that has had so many."""
    with serving(1) as (_, store):
        stored = (NewEvent("Added", b'{"amount":1}', event_ids(key_of(str(each), "s"), 1)[0]) for each in range(size))
        while batch := list(islice(stored, 4096)):
            store.append("s", batch)
        commands = Commands(store, Codec(Added), int, lambda total, event: total + event.amount)
        commands.load("s", timeout=TIMEOUT_S)
        rounds = []
        for number in range(ROUNDS):
            began_s = time.process_time()
            for each in range(SAMPLES):
                commands.execute("s", lambda _: [Added(1)], id=f"{number}-{each}")
            rounds.append(1000 * (time.process_time() - began_s) / SAMPLES)
        if commands.execute("s", lambda _: [Added(1)], id="0").version != 1:
            raise BenchError("the stream's first command ID was forgotten")
        return {"a command, client's CPU ms": statistics.median(rounds)}


def contexts(size: int) -> Figures:
    """Measure one client that appends to so many contexts in turn."""
    with serving(1) as (cluster, store):
        names = [f"tenant-{number}" for number in range(size)]
        in_threads(store.create_context, names)
        tenants = [store.with_context(name) for name in names]

        def lap() -> None:
            for tenant in tenants:
                tenant.append("s", NewEvent("Measured", bytes(EVENT_BYTES)))

        def entries() -> int:
            return int(status_of(cluster)["partitions"][1]["commit"])

        lap()
        time.sleep(2)
        before, laps = entries(), max(1, 5 * SAMPLES // size)
        cpu_s = sum(cpu_s_for(cluster.nodes[0], lap) for _ in range(laps))
        time.sleep(2)
        return {
            "an append, CPU ms": 1000 * cpu_s / laps / size,
            "log entries for an append": (entries() - before) / laps / size,
        }


def policies(size: int) -> Figures:
    """Measure three nodes with 16 partitions and so many contexts with retention, when a leader is killed."""
    with serving(16, nodes=3) as (cluster, store):
        names = [f"tenant-{number}" for number in range(size)]
        in_threads(store.create_context, names)
        in_threads(lambda name: store.set_retention(name, max_age=timedelta(days=30), max_events=1_000_000), names)
        append_all((store.with_context(name), f"s-{name}", NewEvent("Measured", b"{}")) for name in names)
        time.sleep(SNAPSHOT_PAUSE_S)
        victim, *others = cluster.nodes
        figures = {"an idle node, % of a core": idle_percent(victim)}
        rows, before = status_of(cluster)["partitions"], [turns(node) for node in others]
        cluster.kill(victim)
        time.sleep(2 * SNAPSHOT_PAUSE_S)
        terms = sum(row["term"] for row in status_of(cluster)["partitions"]) - sum(row["term"] for row in rows)
        return figures | {
            "elections for each partition of a killed leader": terms
            / sum(row["leader"] == victim.name for row in rows),
            "longest turn after that, at most ms": max(map(longest_turn_ms, before, map(turns, others))),
            "memory, MB": max(anonymous_bytes(node.pid) for node in others) / MEGABYTE,
        }


def deleted_contexts(size: int) -> Figures:
    """Measure a node with 16 partitions, on which so many contexts were deleted."""
    with serving(16) as (cluster, store):
        names = [f"trial-{number}" for number in range(size)]
        for first in range(0, size, 1000):
            in_threads(store.create_context, names[first : first + 1000])
            in_threads(store.delete_context, names[first : first + 1000])
        time.sleep(SNAPSHOT_PAUSE_S)
        settle(cluster.nodes[0])
        figures = restart(cluster)
        settle(cluster.nodes[0])
        return figures | {"an idle node, % of a core": idle_percent(cluster.nodes[0])}


def _compaction_s(node: LocalNode, delete: Callable[[], object]) -> float:
    """Return the CPU time of a deletion and its compaction, with that of the idle node meanwhile."""
    began_s = cpu_s_of(node)
    delete()
    time.sleep(SNAPSHOT_PAUSE_S)
    settle(node)
    return cpu_s_of(node) - began_s


def parked_events(size: int) -> Figures:
    """Measure an erasure beside so many parked events, a thousand in each group."""
    with serving(1) as (cluster, store):
        count = min(size, 1000)
        for number in range(size // count):
            append_all((store, f"g{number}-{each}", NewEvent("Failing", b"{}")) for each in range(count))
            with store.group(f"g{number}", prefix=f"g{number}-") as group:
                for delivery in islice(group, count):
                    delivery.park("it has failed")
        store.append("other", NewEvent("Personal", b"{}"))
        return {"an unrelated erasure, CPU s": _compaction_s(cluster.nodes[0], lambda: store.erase("other", [1]))}


def truncated_events(size: int) -> Figures:
    """Measure a further truncation of a stream that has lost so many events."""
    with serving(1) as (cluster, store):
        append_all((store, "s", NewEvent("Booked", b"7")) for _ in range(size))

        def close_books() -> None:
            store.truncate_stream("s", before=store.append("s", NewEvent("BooksClosed", b"{}")).version)

        _compaction_s(cluster.nodes[0], close_books)
        return {"a further truncation, CPU s": _compaction_s(cluster.nodes[0], close_books)}


def repaired_events(size: int) -> Figures:
    """Measure the repair of one entry in a partition of so many events, and a copy of it, on idle nodes."""
    random, marker = Random(1), os.urandom(32)
    with serving(1, nodes=3) as (cluster, store):
        append_all(
            (store, f"s{each % 1000}", NewEvent("Measured", random.randbytes(EVENT_BYTES))) for each in range(size)
        )
        store.append("last", NewEvent("Marked", marker))
        time.sleep(SNAPSHOT_PAUSE_S)
        leaders = {row["leader"] for row in status_of(cluster)["partitions"]}
        node = next(each for each in cluster.nodes if each.name not in leaders)

        def seconds_to_serve() -> float:
            began_s = time.monotonic()
            cluster.start_node(node)
            wait_until(lambda: _has_applied_all(cluster, node), "the replica is up to date")
            return time.monotonic() - began_s

        node.stop()
        with next(node.directory.rglob("data.mdb")).open("r+b") as file, mmap.mmap(file.fileno(), 0) as pages:
            while (offset := pages.find(marker, 0)) >= 0:
                pages[offset] ^= 1
        repair_s = seconds_to_serve()
        if "has been repaired" not in node.log_file.read_text("utf-8"):
            raise BenchError("the node has not noticed the corrupt entry")
        node.stop()
        shutil.rmtree(next(node.directory.rglob("shard-0")))
        return {"repairing one entry, s": repair_s, "copying all to an empty disk, s": seconds_to_serve()}


def _has_applied_all(cluster: LocalCluster, node: LocalNode) -> bool:
    """Return whether the process that now runs on a node has applied the whole log of partition 1."""
    status = cluster.status_of(node)
    if status is None or len(status["partitions"]) < 2:
        return False
    partition = status["partitions"][1]
    own = [row["applied"] or 0 for row in partition["replicas"] if row["node_id"] == status["node_id"]]
    return max(own, default=0) >= (partition["commit"] or 0) > 1


class Axis(NamedTuple):
    """The quantity that grows, the smaller of its two sizes, and the function that measures a size."""

    what: str
    size: int
    measure: Callable[[int], Figures]


AXES = {
    "events": Axis("events", 1_000_000, events),
    "tags": Axis("events with two tags", 50_000, tags),
    "commands": Axis("command IDs in a stream", 100_000, command_ids),
    "contexts": Axis("contexts, written in turn", 999, contexts),
    "retention": Axis("contexts with retention", 999, policies),
    "deleted": Axis("deleted contexts", 1000, deleted_contexts),
    "parked": Axis("parked events", 2000, parked_events),
    "truncated": Axis("truncated events of a stream", 20_000, truncated_events),
    "repair": Axis("events in a damaged replica", 50_000, repaired_events),
}


def _axes(_context: click.Context, _parameter: click.Parameter, text: str) -> list[Axis]:
    if unknown := set(text.split(",")) - AXES.keys():
        raise click.BadParameter(f"there is no axis {min(unknown)!r}: choose among {', '.join(AXES)}")
    return [AXES[name] for name in text.split(",")]


@click.command(context_settings={"show_default": True})
@click.option("--axes", callback=_axes, default=",".join(AXES), metavar="NAME,…", help="What grows.")
@click.option("--scale", type=click.FloatRange(0.001, 1), default=1.0, help="A factor for all sizes.")
@OUTPUT
def main(axes: list[Axis], scale: float, output: Path | None) -> None:
    """Measure how the costs of a store grow with its size."""
    logging.getLogger("rewind").setLevel(logging.ERROR)
    with exit_on_error("growth"):
        load = sample_machine_load([])
        table, found = [["what grows", "figure", "at that size", "at ten times", "ratio"]], {}
        for what, usual, measure in axes:
            size = max(2, int(usual * scale))
            say(f"{size:,} and {10 * size:,} {what}")
            small, large = found[what] = measure(size), measure(10 * size)
            for number, (name, value) in enumerate(small.items()):
                say(f"  {name}: {value:.3g} and {large[name]:.3g}")
                ratio = rounded(large[name] / value) if value else "-"
                table.append([f"{size:,} {what}" * (not number), name, *map(rounded, (value, large[name])), ratio])
        publish("growth", {"ratios": table, "conditions": conditions(load=load)}, found, output)


if __name__ == "__main__":
    main()
