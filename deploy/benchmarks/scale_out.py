"""Measures how appends scale with the number of nodes, on one machine.

    python deploy/benchmarks/scale_out.py [--nodes 6,9,12] [--series fixed,proportional] [--output PAGE]

Every node has the same CPU quota, so that more nodes are more CPUs, as more machines would be. Clients have none.
A larger cluster and one of three nodes take turns, and the result is the median of the rounds' ratios.
"""

import time
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from statistics import median

import click
import psutil
from own_cluster import NODES, cpu_s_of, running, status_of
from programs import exit_on_error, numbers, rotated, say
from stores.cgroups import PERIOD_US, QUOTA_US_MIN, CpuQuotas, hierarchy
from stores.rewind_servers import PARTITIONS
from tables import OUTPUT, Table, cell, conditions, publish
from workloads import SINGLES, Workload, clients_of, tasks_of

from rewind.bench.figures import MeasuredRun
from rewind.bench.fleet import BenchError, Fleet
from rewind.bench.machine import sample_machine_load
from rewind.bench.nodes import Usage
from rewind_node.local.local_cluster import LocalCluster

EVENT_BYTES = 256
IN_FLIGHT = 512  # of each of two clients; in the proportional series, for every three nodes
PARTITIONS_PER_NODE = 4
NODES_MAX = 48
WARM_UP_S = 0.3
SERIES = ("fixed", "proportional")
RATE, COST, BUSY = "appends a second", "nodes' CPU, µs an event", "quota used, %"

Round = dict[str, float]


@dataclass(frozen=True, slots=True)
class Subject:
    """A running cluster under its quotas, with its clients."""

    cluster: LocalCluster
    fleet: Fleet
    workload: Workload
    share: float

    def measure(self, seconds: float) -> Round:
        """Append as fast as the cluster answers, and return the figures."""
        before_s = self.cpu_s()
        run = MeasuredRun(self.fleet.do(tasks_of(self.workload, seconds, EVENT_BYTES)), Usage(), Usage())
        used_s = self.cpu_s() - before_s
        if run.failures:
            raise BenchError(f"appends failed ({dict(run.failures)}); raise --quota, or use a quieter machine")
        events, quota_s = run.done["append"], run.seconds * self.share * len(self.cluster.nodes)
        return {RATE: events / run.seconds, COST: used_s / events * 1e6, BUSY: 100 * used_s / quota_s}

    def cpu_s(self) -> float:
        """Return the CPU time that all nodes have used."""
        return sum(map(cpu_s_of, self.cluster.nodes))

    def layout(self) -> list[str]:
        """Return the number of partitions, and the fewest and most replicas and leaders on a node."""
        rows = [row for row in status_of(self.cluster)["partitions"] if row["partition"]]
        replicas = Counter(replica["node"] for row in rows for replica in row["replicas"])
        leaders = Counter(row["leader"] for row in rows)
        counts = (sorted(each[node.name] for node in self.cluster.nodes) for each in (replicas, leaders))
        return [str(len(rows)), *(f"{each[0]} to {each[-1]}".removeprefix(f"{each[-1]} to ") for each in counts)]


@contextmanager
def started(series: str, nodes: int, quotas: CpuQuotas, share: float) -> Iterator[Subject]:
    """Start a cluster and its clients at full speed, warm them up, and then limit each node."""
    is_fixed = series == "fixed"
    partitions = PARTITIONS if is_fixed else PARTITIONS_PER_NODE * nodes
    workload = replace(SINGLES, in_flight=IN_FLIGHT if is_fixed else IN_FLIGHT * nodes // NODES)
    with ExitStack() as stack:
        cluster = stack.enter_context(running("scale-out", partitions, nodes))
        fleet = stack.enter_context(
            clients_of("rewind", {"servers": cluster.servers}, workload.in_flight, workload.clients)
        )
        subject = Subject(cluster, fleet, workload, share)
        subject.measure(WARM_UP_S)
        for node in cluster.nodes:
            process = psutil.Process(node.pid)
            stack.enter_context(quotas.limited([each.pid for each in (process, *process.children())], share))
        yield subject


def row_of(nodes: int, layout: Sequence[str], rounds: Sequence[Mapping[int, Round]]) -> list[str]:
    """Return the table's row for one size. Each round has the figures of that size and of three nodes."""
    return [
        str(nodes),
        *layout,
        cell(each[nodes][RATE] for each in rounds),
        "1" if nodes == NODES else cell(each[nodes][RATE] / each[NODES][RATE] for each in rounds),
        *(f"{median(each[nodes][name] for each in rounds):.0f}" for name in (COST, BUSY)),
    ]


def measure(
    series: str, sizes: Sequence[int], rounds: int, seconds: float, quotas: CpuQuotas, share: float
) -> tuple[Table, dict[int, list[dict[int, Round]]]]:
    """Return the table of a series, and the rounds of each size."""
    found: dict[int, list[dict[int, Round]]] = {}
    rows = []
    with started(series, NODES, quotas, share) as small:
        for nodes in sizes:
            with started(series, nodes, quotas, share) as large:
                found[nodes] = []
                for number in range(rounds):
                    time.sleep(WARM_UP_S)  # throttled nodes need a moment to finish what they have acknowledged
                    turns = rotated([small, large], number)
                    figures = {len(each.cluster.nodes): each.measure(seconds) for each in turns}
                    found[nodes].append(figures)
                    say(
                        f"{series}, {nodes} nodes: {figures[nodes][RATE]:,.0f} a second; 3: {figures[NODES][RATE]:,.0f}"
                    )
                rows.append(row_of(nodes, large.layout(), found[nodes]))
        first = row_of(NODES, small.layout(), [each for some in found.values() for each in some])
    head = ["nodes", "partitions", "replicas a node", "leaders a node", RATE, "relative to 3 nodes", COST, BUSY]
    return [head, first, *rows], found


def _series(_context: click.Context, _parameter: click.Parameter, value: str) -> list[str]:
    if not set(names := value.split(",")) <= set(SERIES):
        raise click.BadParameter(f"{value!r}: there are {', '.join(SERIES)}")
    return names


@click.command(context_settings={"show_default": True})
@click.option("--nodes", callback=partial(numbers, NODES + 1, NODES_MAX), default="6,9,12", help="Sizes beside three.")
@click.option(
    "--series",
    callback=_series,
    default=",".join(SERIES),
    help="fixed: 16 partitions and the same load; proportional: partitions and load grow with the nodes.",
)
@click.option("--rounds", type=click.IntRange(1, 100), default=5, help="How often each size.")
@click.option("--seconds", type=click.FloatRange(0.1, 3600), default=1.5, help="How long each turn is.")
@click.option("--quota", type=click.FloatRange(QUOTA_US_MIN / PERIOD_US, 4), default=0.1, help="Cores for each node.")
@click.option(
    "--cgroup",
    type=click.Path(exists=True, file_okay=False, path_type=Path),
    help="The cgroup below which to create others.  [default: the root]",
)
@OUTPUT
def main(
    nodes: list[int],
    series: list[str],
    rounds: int,
    seconds: float,
    quota: float,
    cgroup: Path | None,
    output: Path | None,
) -> None:
    """Compare clusters of several sizes with one of three nodes, each node under the same CPU quota."""
    with exit_on_error("scale_out"), CpuQuotas(cgroup or hierarchy(Path("/proc/mounts").read_text(), "cpu")) as quotas:
        load = sample_machine_load([])
        say(f"machine: {load}")
        if max(nodes) * quota >= load.cores:
            say("warning: the quotas leave no CPU for the clients, so the machine limits the result; lower --quota")
        found = {name: measure(name, nodes, rounds, seconds, quotas, quota) for name in series}
        sizes = f"{rounds} rounds of {seconds:g} s, {quota:g} cores a node"
        blocks: dict[str, Table | str] = {"conditions": conditions(sizes, f"Before the run: {load.summary}")}
        blocks |= {name: table for name, (table, _) in found.items()}
        publish("scale_out", blocks, {name: figures for name, (_, figures) in found.items()}, output)


if __name__ == "__main__":
    main()
