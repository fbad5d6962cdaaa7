"""Measures three nodes with more and more partitions, on this machine.

    python tests/benchmarks/scaling.py [--partitions 1,3,6,16,64] [--under-way 4096] [--output PAGE]

Each number of partitions has a fresh cluster in each round, in another order each time.
"""

import time
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path

import click
from own_cluster import cpu_s_of, running
from programs import exit_on_error, numbers, rotated, say
from tables import OUTPUT, Table, cell, conditions, publish
from workloads import RATES, SETTLE_S, SINGLES, Workload, clients_of, tasks_of

from rewind.bench.figures import MeasuredRun, figures_of
from rewind.bench.machine import sample_machine_load
from rewind.bench.nodes import Usage
from rewind.engine.pending_calls import APPENDS_MAX
from rewind_cluster.names import PARTITIONS_MAX
from rewind_node.tools.local.local_cluster import LocalCluster

EVENT_BYTES = 256
WARM_UP_S = 0.2
IDLE = "an idle node, % of a core"


@click.command(context_settings={"show_default": True})
@click.option("--rounds", type=click.IntRange(1, 100), default=3, help="How often each number.")
@click.option("--seconds", type=click.FloatRange(0.1, 3600), default=1.0, help="How long each load is.")
@click.option("--idle-seconds", type=click.FloatRange(0.1, 3600), default=2.0, help="How long idle nodes are watched.")
@click.option("--rate", type=click.FloatRange(1), default=5000.0, help="Appends a second, for the latency.")
@click.option("--partitions", callback=partial(numbers, 1, PARTITIONS_MAX), default="1,3,6,16,64", metavar="N,…")
@click.option(
    "--under-way",
    callback=partial(numbers, SINGLES.clients, SINGLES.clients * APPENDS_MAX),
    default="4096",
    metavar="N,…",
    help="Appends in flight in both clients together, beside 512.",
)
@OUTPUT
def main(
    rounds: int,
    seconds: float,
    idle_seconds: float,
    rate: float,
    partitions: list[int],
    under_way: list[int],
    output: Path | None,
) -> None:
    """Measure throughput, latency and idle CPU by the number of partitions."""
    with exit_on_error("scaling"):
        load = sample_machine_load([])
        found: dict[int, list[dict[str, float]]] = {count: [] for count in partitions}
        for number in range(rounds):
            for count in rotated(partitions, number):
                say(f"round {number + 1} of {rounds}: {count} partitions")
                with running("scaling", count) as cluster:
                    idle = {IDLE: _idle_percent(cluster, idle_seconds)}
                    found[count].append(_under_load(cluster, seconds, rate, under_way) | idle)
        measured = conditions(f"{rounds} rounds of {seconds:g} s", load=load)
        publish("scaling", {"partitions": table_of(found), "conditions": measured}, found, output)


def table_of(found: dict[int, list[dict[str, float]]]) -> Table:
    """Return a row for each number. Of several, the figures under load are relative to the first's in that round."""
    base = next(iter(found.values()))

    def text(rounds: list[dict[str, float]], name: str) -> str:
        if name == IDLE or len(found) == 1:
            return cell(each[name] for each in rounds)
        if rounds is base:
            return "1"
        return cell(each[name] / other[name] for each, other in zip(rounds, base, strict=True) if other[name])

    rows = [[str(count), *(text(rounds, name) for name in base[0])] for count, rounds in found.items()]
    return [["partitions", *base[0]], *rows]


def _idle_percent(cluster: LocalCluster, seconds: float) -> float:
    time.sleep(SETTLE_S)
    before_s = sum(map(cpu_s_of, cluster.nodes))
    time.sleep(seconds)
    return 100 * (sum(map(cpu_s_of, cluster.nodes)) - before_s) / seconds / len(cluster.nodes)


def _under_load(cluster: LocalCluster, seconds: float, rate: float, under_way: Sequence[int]) -> dict[str, float]:
    with clients_of("rewind", {"servers": cluster.servers}, SINGLES.in_flight, SINGLES.clients, paced=True) as fleet:

        def run(workload: Workload, seconds: float) -> dict[str, float]:
            time.sleep(SETTLE_S)
            return figures_of(MeasuredRun(fleet.do(tasks_of(workload, seconds, EVENT_BYTES)), Usage(), Usage()))

        run(SINGLES, WARM_UP_S)
        found = {f"at {rate:,.0f} a second, median ms": run(replace(RATES[0], rate=rate), seconds)["append p50, ms"]}
        for total in (SINGLES.clients * SINGLES.in_flight, *under_way):
            figures = run(replace(SINGLES, in_flight=total // SINGLES.clients), seconds)
            found[f"appends a second, {total:,} in flight"] = figures["appends a second"]
    return found


if __name__ == "__main__":
    main()
