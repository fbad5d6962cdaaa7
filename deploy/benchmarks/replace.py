"""Measures what it takes to replace a node, and to double a cluster's nodes, with one command.

    python deploy/benchmarks/replace.py [--gigabytes 1] [--rate 10000] [--large 10]

Three nodes are given the data. One is killed, its directory deleted, and it is started under its name with an empty
one: first while nobody appends, then another beside a steady rate of appends. Each is drained in turn, and three more
join. What it comes to is written down.
"""

import json
import tempfile
import time
from dataclasses import asdict, replace
from pathlib import Path

import click
from maintenance.catching_up import BYTES_ON_DISK
from maintenance.draining import drain_in_turn
from maintenance.replacing import Sizes, fill, replace_beside, replace_idle
from maintenance.spreading import spread
from own_cluster import MEGABYTE, check_room, running
from programs import ended_in_one_line, say
from reports.replacing_document import Found, write

from rewind.bench.machine import look_at_machine
from rewind_cluster.names import PARTITIONS_MAX

EVENT_BYTES = 256
GIGABYTE = 1000 * MEGABYTE
RATE_MAX = 100_000
NEWCOMERS_SHARE = 1.5  # of the disk: nodes that join take half as much, and files of the others do not shrink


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
    help="At the end replace a node of another cluster, which holds so much, while nobody appends.",
)
@click.option(
    "--rate",
    type=click.FloatRange(1, RATE_MAX),
    default=10_000.0,
    show_default=True,
    help="Appends a second, of one event each, beside which a node is replaced.",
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
    help="Seconds of them before and after each of it.",
)
@click.option(
    "--after",
    type=click.FloatRange(15, 36_000),
    default=60.0,
    show_default=True,
    help="Seconds for which commits are watched once data is deleted.",
)
@click.option("--partitions", type=click.IntRange(1, PARTITIONS_MAX), default=4, show_default=True)
@click.option(
    "--output",
    type=click.Path(dir_okay=False, writable=True, path_type=Path),
    default=Path(__file__).with_name("REPLACING.md"),
    help="Where the results go; all figures as JSON go beside it.  [default: REPLACING.md here]",
)
def main(
    gigabytes: float,
    large: float | None,
    rate: float,
    spread_rate: float,
    around: float,
    after: float,
    partitions: int,
    output: Path,
) -> None:
    """Replace nodes of a cluster, let others join, and write down what that takes."""
    sizes = Sizes(round(gigabytes * GIGABYTE), EVENT_BYTES, rate, around)
    joining = Sizes(sizes.held_bytes, EVENT_BYTES, spread_rate, around)
    with ended_in_one_line("replace"):
        check_room(Path(tempfile.gettempdir()), sizes.held_bytes * BYTES_ON_DISK * NEWCOMERS_SHARE, "lower --gigabytes")
        check_room(Path(tempfile.gettempdir()), (large or 0) * GIGABYTE * BYTES_ON_DISK, "lower --large")
        load = look_at_machine([])
        say(f"machine: {load}")
        began_s = time.monotonic()
        with running("replace", partitions) as cluster:
            say(f"appending {gigabytes:g} GB of events")
            fill(cluster, sizes)
            idle = replace_idle(cluster, cluster.nodes[-1])
            beside = replace_beside(cluster, cluster.nodes[-2], sizes)  # it leads, the one that is new does not yet
            drains_ms = drain_in_turn(cluster, joining)
            spreading = spread(cluster, joining, after)
            found = Found(sizes, spread_rate, partitions, load.summary, idle, beside, drains_ms, spreading)
        _keep(found, output)  # whatever becomes of the rest
        if large:
            more = replace(sizes, held_bytes=round(large * GIGABYTE))
            with running("replace", partitions) as cluster:
                say(f"the results so far are written; appending {large:g} GB of events to another cluster")
                fill(cluster, more)
                _keep(replace(found, large=(more, replace_idle(cluster, cluster.nodes[-1]))), output)
    say(f"that took {(time.monotonic() - began_s) / 60:.1f} minutes")
    click.echo(f"the results are in {output}")


def _keep(found: Found, output: Path) -> None:
    write(found, output)
    output.with_suffix(".json").write_text(json.dumps(asdict(found), indent=1) + "\n", encoding="utf-8")


if __name__ == "__main__":
    main()
