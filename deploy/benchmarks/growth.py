"""Measures whether Rewind stays as fast as it grows, on this machine, with one command.

    python deploy/benchmarks/growth.py [--streams 10000000] [--gigabytes 10]

A fresh cluster of three nodes is given new streams of one event, in steps, then larger appends until each node's store
is as large as asked; at last it is read and restarted.
"""

import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path
from statistics import median

import click
from own_cluster import MEGABYTE, check_disk_space, cpu_s_of, running, status_of
from programs import exit_on_error, say
from tables import OUTPUT, Table, conditions, publish
from workloads import BATCHES, ONE, SINGLES, Workload, clients_of, tasks_of

from rewind import NewEvent, connect
from rewind.bench.figures import MeasuredRun, figures_of
from rewind.bench.fleet import BenchError, next_start_s
from rewind.bench.machine import sample_machine_load
from rewind.bench.nodes import Usage, local_nodes, usage_of
from rewind.bench.plan import ENDLESS_S
from rewind.bench.report import format_figure
from rewind.bench.tasks import ReadTask
from rewind_node.local.local_cluster import LocalCluster

EVENT_BYTES = 256
SHARES = (0.01, 0.1, 0.2, 0.4, 0.7, 1.0)  # Each step ends at this share of the streams.
SIZE_STEPS = 4
ROUNDS = 5  # last step and new cluster alternate this often, because a shared machine's speed drifts
STREAM_BYTES = 450  # approximate bytes on disk for an event with a stream of its own
GIGABYTE = 1000 * MEGABYTE
SLACK = 1.2  # The disk must be this much larger, because LMDB leaves pages partly empty.
READ_EVENTS = 1_000_000
SETTLE_S = 0.7  # The nodes get this long to finish their background work.
HIDDEN_SAMPLE_S = 0.1  # length of a latency sample that is not shown
READY_TIMEOUT_S = 120.0
HEAD = (
    "events held",
    "events a second",
    "nodes, µs an event",
    "clients, µs an event",
    "one at a time, median ms",
    "p99 ms",
    "a node's memory, MB",
    "its store, GB",
)


@dataclass(frozen=True, slots=True)
class Step:
    """One growth step: the events stored after it, its cost, and the latency of single appends at its end.

    `nodes_us`, `clients_us`: the total CPU time for each event. Memory (without mapped files) and disk are
    those of the node that uses most.
    """

    held: int
    events_a_second: float
    nodes_us: float
    clients_us: float
    one_p50_ms: float
    one_p99_ms: float
    memory_bytes: int
    disk_bytes: int


@dataclass(slots=True)
class Found:
    """All results: steps with a new stream for each event, then steps of larger appends."""

    streams: list[Step] = field(default_factory=list)
    sizes: list[Step] = field(default_factory=list)
    read_a_second: float = 0.0
    restart_s: float = 0.0
    minutes: float = 0.0  # of all steps together
    elections: int = 0  # in that time
    new: list[Step] = field(default_factory=list)  # the first step again, on new clusters, in turns with the last


@click.command()
@click.option("--streams", type=click.IntRange(1000), default=10_000_000, show_default=True, help="One event each.")
@click.option(
    "--gigabytes",
    type=click.FloatRange(0, 1000),
    default=10.0,
    show_default=True,
    help="Size on disk to which each node's store then grows.",
)
@click.option(
    "--seconds", type=click.FloatRange(0.1, 3600), default=3.0, show_default=True, help="Of each latency sample."
)
@click.option(
    "--rounds",
    type=click.IntRange(1, 20),
    default=ROUNDS,
    show_default=True,
    help="New clusters to compare the last step with.",
)
@click.option("--partitions", type=click.IntRange(1, 256), default=4, show_default=True)
@OUTPUT
def main(streams: int, gigabytes: float, seconds: float, rounds: int, partitions: int, output: Path | None) -> None:
    """Grow a cluster, and print the cost of an append at each size."""
    with exit_on_error("growth"):
        node_bytes = max(streams * STREAM_BYTES, gigabytes * GIGABYTE) * SLACK
        check_disk_space(Path(tempfile.gettempdir()), node_bytes, "lower --streams or --gigabytes")
        load = sample_machine_load([])
        say(f"machine: {load}")
        with running("growth", partitions) as cluster:
            found = grow(cluster, streams, gigabytes, seconds, rounds, partitions)
        measured = conditions(f"Before the run: {load.summary}")
        publish("growth", {"conditions": measured, **tables_of(found)}, asdict(found), output)


def tables_of(found: Found) -> dict[str, Table]:
    """Return the tables, by the names of their markers."""
    last, new_us = found.streams[-1], median(step.nodes_us for step in found.new)
    return {
        "streams": [HEAD, *map(_row, found.streams)],
        "sizes": [HEAD, *map(_row, found.sizes)],
        "end": [
            ["", ""],
            [
                "nodes' CPU for an event with the most streams, divided by a new cluster's",
                format_figure(last.nodes_us / new_us),
            ],
            [f"elections in {found.minutes:.0f} minutes of load", str(found.elections)],
            ["oldest events read a second", format_figure(found.read_a_second)],
            ["from a restart of all nodes to an acknowledged append, s", format_figure(found.restart_s)],
        ],
    }


def _row(step: Step) -> list[str]:
    return [
        f"{step.held:,}",
        f"{step.events_a_second:,.0f}",
        format_figure(step.nodes_us),
        format_figure(step.clients_us),
        format_figure(step.one_p50_ms),
        format_figure(step.one_p99_ms),
        format_figure(step.memory_bytes / MEGABYTE),
        format_figure(step.disk_bytes / (1000 * MEGABYTE)),
    ]


def grow(cluster: LocalCluster, streams: int, gigabytes: float, seconds: float, rounds: int, partitions: int) -> Found:
    """Grow an empty cluster, and return the measurements of each step."""
    found = Found()
    began_s, terms = time.monotonic(), _terms(cluster)
    held = 0

    def measure_a_new_one() -> None:
        first = found.streams[0].held
        with running("growth", partitions) as new:
            found.new.append(_step(new, SINGLES, first, first, HIDDEN_SAMPLE_S))

    for share in SHARES:
        events = round(streams * share) - held
        held += events
        between = [measure_a_new_one] * rounds if share == SHARES[-1] else []
        found.streams.append(_step(cluster, SINGLES, events, held, seconds, between))
    for events in sizes_until(gigabytes, lambda: _disk_bytes(cluster)):
        held += events
        found.sizes.append(_step(cluster, BATCHES, events, held, seconds))
    found.minutes, found.elections = (time.monotonic() - began_s) / 60, _terms(cluster) - terms
    found.read_a_second = _read(cluster, min(READ_EVENTS, held))
    found.restart_s = _restart(cluster)
    say(f"read {found.read_a_second:,.0f} events a second; writable {found.restart_s:.1f} s after a full restart")
    return found


def sizes_until(gigabytes: float, disk_bytes: Callable[[], int]) -> Iterator[int]:
    """Yield the number of events to append in each step, until the nodes hold `gigabytes`."""
    start = disk_bytes()
    for number in range(1, SIZE_STEPS + 1):
        goal = start + (gigabytes * GIGABYTE - start) * number / SIZE_STEPS
        missing = goal - disk_bytes()
        if missing > 0:
            yield max(1, round(missing / EVENT_BYTES / 1.15)) // BATCHES.batch * BATCHES.batch + BATCHES.batch


def _step(
    cluster: LocalCluster,
    workload: Workload,
    events: int,
    held: int,
    seconds: float,
    between: Sequence[Callable[[], None]] = (),
) -> Step:
    """Append `events` events at full speed, counting the nodes' background work too, then measure latency.

    The appends pause for each of `between`. What the nodes do meanwhile counts.
    """
    address = {"servers": cluster.servers}
    appends = -(-events // workload.batch // workload.clients // (len(between) + 1))
    with clients_of("rewind", address, workload.in_flight, workload.clients) as fleet:
        before_s = sum(map(cpu_s_of, cluster.nodes))
        runs = []
        for pause in [*between, _settle]:
            runs.append(
                MeasuredRun(fleet.do(tasks_of(workload, ENDLESS_S, EVENT_BYTES, appends=appends)), Usage(), Usage())
            )
            pause()
        used_s = sum(map(cpu_s_of, cluster.nodes)) - before_s
    run = MeasuredRun([outcome for each in runs for outcome in each.outcomes], Usage(), Usage())
    if run.failures:
        raise BenchError(f"not all events could be appended ({dict(run.failures)}); is the disk full, or too slow?")
    count = sum(run.events.values())
    with clients_of("rewind", address, 1, 1) as fleet:
        alone = figures_of(MeasuredRun(fleet.do(tasks_of(ONE, seconds, EVENT_BYTES)), Usage(), Usage()))
    used = usage_of(local_nodes(status_of(cluster)))
    step = Step(
        held=held,
        events_a_second=count / sum(each.seconds for each in runs),
        nodes_us=used_s * 1e6 / count,
        clients_us=sum(each.cpu_s for each in run.outcomes) * 1e6 / count,
        one_p50_ms=alone["append p50, ms"],
        one_p99_ms=alone["append p99, ms"],
        memory_bytes=max(used.anonymous_bytes.values(), default=0),
        disk_bytes=max(used.disk_bytes.values(), default=0),
    )
    say(f"{held:,} events held: {step.events_a_second:,.0f} a second, {step.nodes_us:.1f} µs each at the nodes")
    return step


def _settle() -> None:
    time.sleep(SETTLE_S)


def _terms(cluster: LocalCluster) -> int:
    """Return the sum of all partitions' terms: each election adds one at least."""
    return sum(row["term"] for row in status_of(cluster)["partitions"])


def _disk_bytes(cluster: LocalCluster) -> int:
    return max(usage_of(local_nodes(status_of(cluster))).disk_bytes.values(), default=0)


def _read(cluster: LocalCluster, events: int) -> float:
    with clients_of("rewind", {"servers": cluster.servers}, 1, 1) as fleet:
        run = MeasuredRun(fleet.do([ReadTask(next_start_s(), events, decode=False)]), Usage(), Usage())
    return run.events["read"] / run.seconds


def _restart(cluster: LocalCluster) -> float:
    """Stop all nodes and start them; return how long it is from then until an append is acknowledged."""
    cluster.stop()
    started_s = time.monotonic()
    cluster.start()
    with connect(cluster.servers, timeout=READY_TIMEOUT_S) as store:
        store.append("growth-restarted", NewEvent("Restarted", b""))
    return time.monotonic() - started_s


if __name__ == "__main__":
    main()
