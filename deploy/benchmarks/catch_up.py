"""Measures how fast a node catches up with what it missed, beside a steady rate of appends, with one command.

    python deploy/benchmarks/catch_up.py [--bytes 1000000000] [--rate 10000] [--json]

Three nodes are started in a temporary directory (`TMPDIR`). One is stopped, the others are filled with data, and it is
restarted while appends continue. The results are printed, and the directory is removed.
"""

import json
import tempfile
from collections.abc import Mapping
from dataclasses import asdict
from pathlib import Path
from typing import Any

import click
from maintenance.catching_up import BATCH, CaughtUp, Sizes, miss_and_catch_up
from own_cluster import MEGABYTE, check_disk_space, running
from programs import exit_on_error, say
from rich.console import Console
from rich.text import Text
from stores.rewind_servers import RewindServers
from tables import this_machine

from rewind.bench.machine import MachineLoad, sample_machine_load
from rewind.bench.report import format_figure
from rewind.cli.output import result_console, result_table
from rewind_cluster.names import APPEND_BYTES_MAX, PARTITIONS_MAX

EVENT_BYTES_MAX = APPEND_BYTES_MAX // (2 * BATCH)  # so that an append of a hundred is far below its limit
RATE_MAX = 100_000
FIGURES = (
    "seconds",
    "appends a second",
    "slowest second",
    "append p50, ms",
    "append p99, ms",
    "append max, ms",
    "failed or not begun in time",
)
KEPT = {True: "yes", False: "no", None: "it was too short to tell"}


@click.command()
@click.option(
    "--bytes",
    "missed_bytes",
    type=click.IntRange(1),
    default=1000 * MEGABYTE,
    show_default=True,
    help="Event data that the node misses.",
)
@click.option(
    "--event-bytes", type=click.IntRange(1, EVENT_BYTES_MAX), default=256, show_default=True, help="Bytes per event."
)
@click.option(
    "--rate",
    type=click.FloatRange(1, RATE_MAX),
    default=10_000.0,
    show_default=True,
    help="The steady load: appends a second, of one event each.",
)
@click.option(
    "--around",
    type=click.FloatRange(0, 3600),
    default=10.0,
    show_default=True,
    help="Seconds of steady load before the node comes back, and after it has caught up.",
)
@click.option("--partitions", type=click.IntRange(1, PARTITIONS_MAX), default=4, show_default=True)
@click.option("--json", "as_json", is_flag=True, help="Print one object.")
def main(missed_bytes: int, event_bytes: int, rate: float, around: float, partitions: int, as_json: bool) -> None:
    """Stop a node, let it miss data, and measure how it catches up."""
    sizes = Sizes(missed_bytes, event_bytes, rate, around)
    with exit_on_error("catch_up"):
        check_disk_space(Path(tempfile.gettempdir()), sizes.disk_bytes, "lower --bytes")
        load = sample_machine_load([])
        say(f"machine: {load}")
        with running("catch-up", partitions) as cluster:
            found = miss_and_catch_up(cluster, sizes)
        results = as_object(found, sizes, partitions, load)
    if as_json:
        click.echo(json.dumps(results))
    else:
        show(results, result_console())


def as_object(found: CaughtUp, sizes: Sizes, partitions: int, load: MachineLoad) -> dict[str, Any]:
    """Return the results with their settings and the machine."""
    missed_mb = found.missed_events * sizes.event_bytes / MEGABYTE
    return {
        "version": RewindServers().versions(),
        "machine": this_machine(),
        "load before": str(load),
        "machine was busy": load.is_trouble,
        "settings": asdict(sizes) | {"partitions": partitions},
        "catching up": {
            "events missed": found.missed_events,
            "event data missed, MB": missed_mb,
            "seconds to append it": found.loading_s,
            "seconds until the node told of itself": found.answered_s,
            "seconds until it had caught up": found.caught_up_s,
            "events a second": found.missed_events / found.caught_up_s,
            "event data a second, MB": missed_mb / found.caught_up_s,
            **{f"cores in use by {name}": cores for name, cores in found.cores.items()},
        },
        "steady appends": {phase: dict(figures) for phase, figures in found.phases.items()},
        "rate kept": is_rate_kept(found.phases["meanwhile"], sizes.rate),
    }


def is_rate_kept(figures: Mapping[str, float], rate: float) -> bool | None:
    """Return whether all appends that the rate asked for were acknowledged; None if that was too short to tell."""
    if not figures:
        return None
    return not figures["failed or not begun in time"] and figures["appends a second"] > rate - 1  # whole appends


def show(results: Mapping[str, Any], console: Console) -> None:
    """Print the results as tables."""
    console.print(Text(f"{results['version']}; {results['machine']}; before: {results['load before']}"))
    console.print(Text(", ".join(f"{name} {value}" for name, value in results["settings"].items())))
    console.print()
    plain = not console.is_terminal
    table = result_table(plain=plain)
    table.add_column("CATCHING UP", overflow="fold")
    table.add_column("", justify="right")
    for name, value in results["catching up"].items():
        table.add_row(name, format_figure(value))
    console.print(table)
    console.print()
    phases = results["steady appends"]
    table = result_table(plain=plain)
    for column in ("STEADY APPENDS", *map(str.upper, phases)):
        table.add_column(column, justify="right" if table.columns else "left")
    for name in FIGURES:
        table.add_row(name, *(format_figure(each[name]) if name in each else "-" for each in phases.values()))
    console.print(table)
    console.print()
    console.print(Text(f"rate kept while the node caught up: {KEPT[results['rate kept']]}"))
    if results["machine was busy"]:
        console.print(Text("attention: the machine was busy with other things: the figures are unreliable"))


if __name__ == "__main__":
    main()
