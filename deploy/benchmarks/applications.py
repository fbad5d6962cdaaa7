"""`rewind.app` on three nodes: commands against the plain loop, timers, and a reactor.

    python deploy/benchmarks/applications.py commands [--baseline PYTHON]
    python deploy/benchmarks/applications.py timers [--pending 1000000]
    python deploy/benchmarks/applications.py reactor [--events 5000]

Each measurement runs in a process of its own, `clients/applications_client.py`.
"""

import json
import subprocess
import sys
from contextlib import ExitStack
from datetime import UTC, datetime, timedelta
from pathlib import Path
from random import Random
from statistics import median

import click
from own_cluster import running
from programs import exit_on_error

import rewind
from rewind.bench.fleet import BenchError

CLIENT = Path(__file__).parent / "clients" / "applications_client.py"
PARTITIONS = 4
WAYS = ("cache", "no cache", "plain")
# Each case has one stream: its events at the start, the threads on it, and the number of their caches.
CASES = {"10 events": (10, 1, 1), "1,000 events": (1000, 1, 1), "8 threads": (10, 8, 1), "4 rival caches": (10, 4, 4)}


def measure(python: str, *arguments: object) -> dict[str, float]:
    """Call a function of the client program, and return its figures."""
    done = subprocess.run([python, "-P", CLIENT, json.dumps(arguments)], capture_output=True, text=True, check=False)  # noqa: S603 - our own program
    if done.returncode:
        raise BenchError(f"the client has failed: {done.stderr}")
    figures: dict[str, float] = json.loads(done.stdout)
    return figures


@click.group(context_settings={"show_default": True})
def main() -> None:
    """Measure rewind.app."""


@main.command()
@click.option("--baseline", type=click.Path(exists=True), help="The Python of another installation, to compare with.")
@click.option("--rounds", default=5, type=click.IntRange(1))
@click.option("--commands", "number", default=64, type=click.IntRange(8), help="In each measurement.")
@click.option("--case", "cases", multiple=True, default=list(CASES), type=click.Choice(list(CASES)))
def commands(baseline: str | None, rounds: int, number: int, cases: list[str]) -> None:
    """Compare commands with the plain loop of read, decode, decide and append."""
    with exit_on_error("applications"), ExitStack() as stack:
        servers = stack.enter_context(running("applications", PARTITIONS)).servers
        ways = {way: (sys.executable, servers, way) for way in WAYS}
        if baseline:
            old = stack.enter_context(running("baseline", PARTITIONS, program=(baseline, "-m", "rewind_node")))
            old_ways = WAYS if measure(baseline, "features")["app"] else ["plain"]
            ways |= {f"baseline {way}": (baseline, old.servers, way) for way in old_ways}
        click.echo(f"{'':34}{'a second':>10}{'cache / it':>12}{'client CPU, µs':>16}")
        for case in cases:
            runs = [
                {way: measure(python, "commands", *how, number, *CASES[case]) for way, (python, *how) in ways.items()}
                for _ in range(rounds)
            ]
            for way in ways:
                rate, cpu_us = (median(run[way][name] for run in runs) for name in ("rate", "cpu_us"))
                ratio = median(run["cache"]["rate"] / run[way]["rate"] for run in runs)
                click.echo(f"{case:16}{way:18}{rate:10,.0f}{ratio:12.2f}{cpu_us:16,.0f}")


@main.command()
@click.option("--pending", default=1_000_000, type=click.IntRange(1), help="Timers to index.")
@click.option("--due", default=2000, type=click.IntRange(1), help="Timers to fire.")
def timers(pending: int, due: int) -> None:
    """Measure the index of many pending timers, and how fast and how promptly timers fire."""
    with exit_on_error("applications"), running("applications", PARTITIONS) as cluster:
        tomorrow, random, failures = datetime.now(UTC) + timedelta(days=1), Random(0), list[BaseException]()  # noqa: S311
        with rewind.connect(cluster.servers, timeout=60) as store:
            for _ in range(pending):
                data = json.dumps({"t": (tomorrow + timedelta(days=random.random())).isoformat()}).encode()
                future = store.submit(f"pending-{random.getrandbits(64):x}", rewind.NewEvent("$timers", data))
                future.add_done_callback(lambda done: failures.extend(filter(None, [done.exception()])))
        if failures:
            raise failures[0]
        path = str(cluster.nodes[0].directory.with_name("timers.db"))
        show(measure(sys.executable, "index", cluster.servers, path))
        show(measure(sys.executable, "fire", cluster.servers, path, due))


@main.command()
@click.option("--events", default=5000, type=click.IntRange(1), help="In each backlog.")
def reactor(events: int) -> None:
    """Measure how fast a reactor works off a backlog, and how promptly an idle one reacts."""
    with exit_on_error("applications"), running("applications", PARTITIONS) as cluster:
        show(measure(sys.executable, "reactor", cluster.servers, events))


def show(figures: dict[str, float]) -> None:
    """Print a line for each figure."""
    for name, value in figures.items():
        click.echo(f"{name:50}{value:10,.1f}")


if __name__ == "__main__":
    main()
