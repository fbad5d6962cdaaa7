"""Measures what it takes to replace a node.

    python deploy/benchmarks/replace.py [--gigabytes 1] [--rate 10000] [--large 10]

Three nodes are filled with data. One is killed and restarted under its name with an empty directory while the cluster
is idle, then another during a steady rate of appends.
"""

import tempfile
import time
from dataclasses import asdict, dataclass, replace
from pathlib import Path

import click
from maintenance.replacing import Replaced, Sizes, fill, replace_beside, replace_idle
from own_cluster import MEGABYTE, check_disk_space, running
from programs import exit_on_error, say
from tables import OUTPUT, Table, conditions, publish

from rewind.bench.machine import sample_machine_load
from rewind.bench.report import format_figure
from rewind_cluster.names import PARTITIONS_MAX

BYTES_ON_DISK = 2.0  # for each byte of events on each node: IDs, types, indexes and what LMDB leaves free
EVENT_BYTES = 256
GIGABYTE = 1000 * MEGABYTE
RATE_MAX = 100_000
APPEND_FIGURES = (
    "seconds",
    "appends a second",
    "slowest second",
    "append p50, ms",
    "append p99, ms",
    "append max, ms",
    "failed or not begun in time",
)


@dataclass(frozen=True, slots=True)
class Found:
    """All results. `large`: a node of a second cluster."""

    sizes: Sizes
    idle: Replaced
    beside: Replaced
    large: tuple[Sizes, Replaced] | None = None


@click.command()
@click.option(
    "--gigabytes",
    type=click.FloatRange(0.001, 1000),
    default=1.0,
    show_default=True,
    help="Event data that each node holds.",
)
@click.option(
    "--large",
    type=click.FloatRange(0.001, 1000),
    metavar="GIGABYTES",
    help="At the end, replace a node of a second, idle cluster that holds this much.",
)
@click.option(
    "--rate",
    type=click.FloatRange(1, RATE_MAX),
    default=10_000.0,
    show_default=True,
    help="Appends a second, of one event each, while a node is replaced.",
)
@click.option(
    "--around",
    type=click.FloatRange(2, 3600),
    default=10.0,
    show_default=True,
    help="Seconds of appends before and after the replacement.",
)
@click.option("--partitions", type=click.IntRange(1, PARTITIONS_MAX), default=4, show_default=True)
@OUTPUT
def main(
    gigabytes: float, large: float | None, rate: float, around: float, partitions: int, output: Path | None
) -> None:
    """Replace nodes of a cluster, and print how long that takes."""
    sizes = Sizes(round(gigabytes * GIGABYTE), EVENT_BYTES, rate, around)
    with exit_on_error("replace"):
        check_disk_space(Path(tempfile.gettempdir()), sizes.held_bytes * BYTES_ON_DISK, "lower --gigabytes")
        check_disk_space(Path(tempfile.gettempdir()), (large or 0) * GIGABYTE * BYTES_ON_DISK, "lower --large")
        load = sample_machine_load([])
        say(f"machine: {load}")
        began_s = time.monotonic()
        with running("replace", partitions) as cluster:
            say(f"appending {gigabytes:g} GB of events")
            fill(cluster, sizes)
            idle = replace_idle(cluster, cluster.nodes[-1])
            # Another node is replaced this time, because the new one does not lead anything yet.
            beside = replace_beside(cluster, cluster.nodes[-2], sizes)
        found = Found(sizes, idle, beside)
        measured = conditions(f"Before the run: {load.summary}")
        # The results are published now, in case the large cluster fails.
        publish("replace", {"conditions": measured, **tables_of(found)}, asdict(found), output)
        if large:
            more = replace(sizes, held_bytes=round(large * GIGABYTE))
            with running("replace", partitions) as cluster:
                say(f"appending {large:g} GB of events to another cluster")
                fill(cluster, more)
                found = replace(found, large=(more, replace_idle(cluster, cluster.nodes[-1])))
            publish("replace", {"replacing": tables_of(found)["replacing"]}, asdict(found), output)
    say(f"that took {(time.monotonic() - began_s) / 60:.1f} minutes")


def tables_of(found: Found) -> dict[str, Table]:
    """Return the tables, by the names of their markers."""
    phases = found.beside.phases
    return {
        "replacing": [
            ["events held, GB", "meanwhile", "seconds", "until it copies", "then MB of events a second"],
            _replaced("no appends", found.sizes, found.idle),
            _replaced(f"{found.sizes.rate:,.0f} appends a second", found.sizes, found.beside),
            *([_replaced("no appends", *found.large)] if found.large else []),
        ],
        "appends": [
            ["", *phases],
            *([name, *(_figure_or_dash(each.get(name)) for each in phases.values())] for name in APPEND_FIGURES),
        ],
    }


def _replaced(meanwhile: str, sizes: Sizes, replaced: Replaced) -> list[str]:
    pace = sizes.held_bytes / MEGABYTE / (replaced.seconds - replaced.waited_s)
    gigabytes = f"{sizes.held_bytes / GIGABYTE:g}"
    return [gigabytes, meanwhile, f"{replaced.seconds:.1f}", f"{replaced.waited_s:.1f}", format_figure(pace)]


def _figure_or_dash(value: float | None) -> str:
    return "-" if value is None else format_figure(value)


if __name__ == "__main__":
    main()
