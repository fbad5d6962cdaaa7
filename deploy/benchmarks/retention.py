"""Measures retention and defragmentation under load.

    python deploy/benchmarks/retention.py sizes [--seconds 600] [--rate 5000] [--max-events 10000] [--json]
    python deploy/benchmarks/retention.py appends [--rate 1000] [--rounds 3] [--json]
    python deploy/benchmarks/retention.py defrag [--megabytes 10000] [--replicas 3] [--json]

Three nodes are started in a temporary directory (`TMPDIR`). The measured appends have one event of 256 bytes each.
"""

import json
import tempfile
from collections.abc import Mapping
from pathlib import Path
from statistics import median

import click
from maintenance.defragmenting import PHASES, measure_defragmentation, measure_phases
from maintenance.steady_size import measure_sizes
from own_cluster import MEGABYTE, check_disk_space
from programs import exit_on_error, say

from rewind.bench.machine import sample_machine_load

COMPARED = ("appends a second", "append p50, ms", "append p99, ms")
COPIES = 2.2  # A defragmentation needs room for a second copy of the data, and some more.

json_option = click.option("--json", "as_json", is_flag=True, help="Print one object.")
partitions_option = click.option("--partitions", default=4, type=click.IntRange(1, 64))


@click.group(context_settings={"show_default": True})
def main() -> None:
    """Measure retention and defragmentation under load."""


@main.command()
@click.option("--seconds", default=600.0, type=click.FloatRange(2))
@click.option("--rate", default=5000.0, type=click.FloatRange(1), help="Appends a second.")
@click.option("--max-events", default=10_000, type=click.IntRange(1), help="In each partition.")
@partitions_option
@json_option
def sizes(seconds: float, rate: float, max_events: int, partitions: int, as_json: bool) -> None:
    """Compare file size and memory at the end with those after 30 % of the time."""
    with exit_on_error("retention"):
        show(measure_sizes(seconds, rate, partitions, max_events), as_json=as_json)


@main.command()
@click.option("--rate", type=click.FloatRange(5), help="Appends a second.  [default: as many as possible]")
@click.option("--rounds", default=3, type=click.IntRange(1))
@click.option("--megabytes", default=300, type=click.IntRange(1), help="Other data that each node defragments.")
@partitions_option
@json_option
def appends(rate: float | None, rounds: int, megabytes: int, partitions: int, as_json: bool) -> None:
    """Compare appends beside retention, and beside defragmentations too, with those of the ten seconds before."""
    with exit_on_error("retention"):
        check_disk_space(Path(tempfile.gettempdir()), COPIES * megabytes * MEGABYTE, "lower --megabytes")
        say(f"machine: {sample_machine_load([])}")
        results = []
        for _ in range(rounds):
            results.append(phases := measure_phases(rate, partitions, megabytes))
            for name in COMPARED:
                say(f"{name}: " + ", ".join(f"{phases[phase][name]:,.1f}" for phase in PHASES))
    first, *others = PHASES
    medians = {first: {name: median(each[first][name] for each in results) for name in COMPARED}}
    for phase in others:
        ratios = {name: median(each[phase][name] / each[first][name] for each in results) for name in COMPARED}
        medians[f"{phase}, ratios"] = ratios
    show(medians, as_json=as_json)


@main.command()
@click.option("--megabytes", default=10_000, type=click.IntRange(1), help="Data in each replica of one partition.")
@click.option("--replicas", default="3", type=click.Choice(["1", "3"]), help="With 1, only one node has the data.")
@click.option("--rate", default=100.0, type=click.FloatRange(1), help="Appends a second meanwhile.")
@click.option("--copy-share", default=20, type=click.IntRange(1, 100), help="The cluster setting, in percent.")
@json_option
def defrag(megabytes: int, replicas: str, rate: float, copy_share: int, as_json: bool) -> None:
    """Time a large defragmentation and the node's turns meanwhile, and count the elections."""
    with exit_on_error("retention"):
        node_bytes = COPIES * megabytes * MEGABYTE
        check_disk_space(Path(tempfile.gettempdir()), node_bytes, "lower --megabytes", int(replicas))
        say(f"machine: {sample_machine_load([])}")
        show(measure_defragmentation(megabytes, int(replicas), rate, copy_share), as_json=as_json)


def show(results: Mapping[str, Mapping[str, float]], *, as_json: bool) -> None:
    """Print figures under their titles."""
    if as_json:
        click.echo(json.dumps(results))
        return
    for title, figures in results.items():
        click.echo(f"{title}:")
        for name, value in figures.items():
            click.echo(f"  {name:32}{value:12,.2f}")


if __name__ == "__main__":
    main()
