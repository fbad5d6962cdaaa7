"""Measures what it takes to replace a node, and to double a cluster's nodes, with one command.

    python deploy/benchmarks/replace.py [--gigabytes 1] [--rate 10000] [--large 10]

Three nodes are filled with data. One is killed and restarted under its name with an empty directory while the cluster
is idle, then another during a steady rate of appends. Each is drained in turn, and three more join.
"""

import tempfile
import time
from collections.abc import Sequence
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from statistics import median

import click
from maintenance.catching_up import BYTES_ON_DISK
from maintenance.draining import drain_in_turn
from maintenance.replacing import Replaced, Sizes, fill, replace_beside, replace_idle
from maintenance.spreading import Spread, spread
from own_cluster import MEGABYTE, check_disk_space, running
from programs import exit_on_error, say
from tables import OUTPUT, Table, conditions, publish

from rewind.bench.machine import sample_machine_load
from rewind.bench.report import format_figure
from rewind_cluster.names import PARTITIONS_MAX

EVENT_BYTES = 256
GIGABYTE = 1000 * MEGABYTE
RATE_MAX = 100_000
NEWCOMERS_SHARE = 1.5  # The nodes that join need half as much disk again, and the others' files do not shrink.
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
    """All results. `drains_ms`: pauses of appends while nodes were drained. `large`: a node of a second cluster."""

    sizes: Sizes
    idle: Replaced
    beside: Replaced
    drains_ms: Sequence[float]
    spread: Spread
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
    "--spread-rate",
    type=click.FloatRange(1, RATE_MAX),
    default=2000.0,
    show_default=True,
    help="The same while nodes are drained, and while others join: then this machine has twice as many.",
)
@click.option(
    "--around",
    type=click.FloatRange(2, 3600),
    default=10.0,
    show_default=True,
    help="Seconds of appends before and after each operation.",
)
@click.option(
    "--after",
    type=click.FloatRange(15, 36_000),
    default=60.0,
    show_default=True,
    help="Seconds for which commits are watched once data is deleted.",
)
@click.option("--partitions", type=click.IntRange(1, PARTITIONS_MAX), default=4, show_default=True)
@OUTPUT
def main(
    gigabytes: float,
    large: float | None,
    rate: float,
    spread_rate: float,
    around: float,
    after: float,
    partitions: int,
    output: Path | None,
) -> None:
    """Replace nodes of a cluster, add others, and print how long that takes."""
    sizes = Sizes(round(gigabytes * GIGABYTE), EVENT_BYTES, rate, around)
    joining = Sizes(sizes.held_bytes, EVENT_BYTES, spread_rate, around)
    with exit_on_error("replace"):
        check_disk_space(
            Path(tempfile.gettempdir()), sizes.held_bytes * BYTES_ON_DISK * NEWCOMERS_SHARE, "lower --gigabytes"
        )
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
            drains_ms = drain_in_turn(cluster, joining)
            spreading = spread(cluster, joining, after)
        found = Found(sizes, idle, beside, drains_ms, spreading)
        measured = conditions(f"Before the run: {load.summary}")
        publish(
            "replace", {"conditions": measured, **tables_of(found)}, asdict(found), output
        )  # in case the rest fails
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
    spreading, phases = found.spread, found.beside.phases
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
        "joining": [
            ["seconds until replicas are even", "replicas moved", "the least possible"],
            [f"{spreading.seconds:.1f}", str(spreading.moves), str(spreading.least_moves)],
        ],
        "pauses": [
            ["", "times", "median, ms", "longest, ms"],
            _times("pause without any change", spreading.quiet_ms),
            _times("pause at a leadership transfer by `rewind node drain`", found.drains_ms),
            _times("pause at a leadership transfer while rebalancing", spreading.hand_overs_ms),
            _times("pause at a change of voters", spreading.votes_ms),
            _times("duration of joint consensus", spreading.joint_ms),
        ],
        "commits": [
            ["", "commits", "p50, ms", "p99, ms", "append p99, ms"],
            *(
                [each.name, *map(_figure_or_dash, (each.count, each.p50_ms, each.p99_ms, each.append_p99_ms))]
                for each in spreading.commits
            ),
        ],
    }


def _replaced(meanwhile: str, sizes: Sizes, replaced: Replaced) -> list[str]:
    pace = sizes.held_bytes / MEGABYTE / (replaced.seconds - replaced.waited_s)
    gigabytes = f"{sizes.held_bytes / GIGABYTE:g}"
    return [gigabytes, meanwhile, f"{replaced.seconds:.1f}", f"{replaced.waited_s:.1f}", format_figure(pace)]


def _times(name: str, times_ms: Sequence[float]) -> list[str]:
    return [
        name,
        str(len(times_ms)),
        format_figure(median(times_ms)) if times_ms else "-",
        _figure_or_dash(max(times_ms, default=None)),
    ]


def _figure_or_dash(value: float | None) -> str:
    return "-" if value is None else format_figure(value)


if __name__ == "__main__":
    main()
