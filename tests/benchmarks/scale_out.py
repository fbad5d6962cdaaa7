"""Measures how appends scale with the number of nodes, on one machine.

    python tests/benchmarks/scale_out.py [--nodes 6,9,12] [--series proportional,fixed] [--output PAGE]

Every node has the same CPU quota, so that more nodes are more CPUs, as more machines would be. Clients have none.
The control of twelve nodes is four independent clusters of three, which crowd the machine's cores, caches and disk
equally. The two take turns, and the one that waits is suspended. The result is the median of the rounds' ratios.
"""

import signal
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from statistics import median

import click
import psutil
from own_cluster import NODES, cpu_s_of, running, status_of
from programs import exit_on_error, numbers, say
from stores.cgroups import PERIOD_US, QUOTA_US_MIN, CpuQuotas, hierarchy, set_quota
from stores.rewind_servers import PARTITIONS
from tables import OUTPUT, Table, cell, conditions, publish, rounded
from workloads import Workload, clients_of, tasks_of

from rewind.bench.figures import MeasuredRun
from rewind.bench.fleet import BenchError, Fleet
from rewind.bench.machine import sample_machine_load
from rewind.bench.nodes import Usage
from rewind_node.tools.local.local_cluster import PROGRAM, LocalCluster

EVENT_BYTES = 256
# The load of three nodes. The numbers are those of each of the two client processes.
LOADS = (Workload("pipelined", 2, 512), Workload("single", 2, 8, connections=8))
PARTITIONS_PER_NODE = 4
NODES_MAX = 48
WARM_UP_S = 0.3
OPENING_APPENDS = 6  # for each connection and partition, after which all but 0.3 % of the sessions are open
TURN_MAX_S = 30  # A suspended cluster must resume well within its election timeout.
NODE_PROGRAM = ("/usr/bin/env", "REWIND_ELECTION_TIMEOUT_MS=60000", *PROGRAM)
SERIES = ("proportional", "fixed")
RATE, COST, BUSY = "appends a second", "nodes' CPU, µs an event", "quota used, %"

Round = dict[str, float]
Rounds = list[dict[int, Round]]  # Each has the figures of a larger cluster and of its control, by their sizes.


@dataclass(frozen=True, slots=True)
class Subject:
    """Running clusters of one size. `groups` has each node's cgroup, and `scale` multiplies each cluster's load."""

    clusters: Sequence[LocalCluster]
    groups: Sequence[Path]
    processes: Sequence[psutil.Process]
    partitions: int
    scale: float

    def workload(self, load: Workload) -> Workload:
        """Return the load of all clusters together."""
        in_flight = round(load.in_flight * self.scale) * len(self.clusters)
        return replace(load, in_flight=in_flight, connections=in_flight if load.connections > 1 else len(self.clusters))

    def cpu_s(self) -> float:
        """Return the CPU time that all nodes have used."""
        return sum(cpu_s_of(node) for cluster in self.clusters for node in cluster.nodes)


@dataclass(frozen=True, slots=True)
class Contender:
    """A subject with the clients of one load. `processes` are those of both."""

    subject: Subject
    fleet: Fleet
    workload: Workload
    processes: Sequence[psutil.Process]

    def measure(self, seconds: float, share: float) -> Round:
        """Append as fast as the clusters answer, and return the figures. The rate is the mean of one cluster."""
        subject = self.subject
        self._append(WARM_UP_S)  # The timers that are overdue after the suspension fire without a quota.
        with ExitStack() as stack:
            for group in subject.groups:
                set_quota(group, share)
                stack.callback(set_quota, group, None)
            before_s = subject.cpu_s()
            run = self._append(seconds)
            used_s = subject.cpu_s() - before_s
        events, quota_s = run.done["append"], run.seconds * share * len(subject.groups)
        rate = events / run.seconds / len(subject.clusters)
        return {RATE: rate, COST: used_s / events * 1e6, BUSY: 100 * used_s / quota_s}

    def _append(self, seconds: float) -> MeasuredRun:
        run = MeasuredRun(self.fleet.do(tasks_of(self.workload, seconds, EVENT_BYTES)), Usage(), Usage())
        if run.failures:
            raise BenchError(f"appends failed ({dict(run.failures)}); raise --quota, or use a quieter machine")
        return run


@contextmanager
def started(series: str, nodes: int, count: int, quotas: CpuQuotas) -> Iterator[Subject]:
    """Start `count` clusters of so many nodes, each node in a cgroup of its own."""
    partitions, scale = (PARTITIONS, 1.0) if series == "fixed" else (PARTITIONS_PER_NODE * nodes, nodes / NODES)
    with ExitStack() as stack:
        clusters = [stack.enter_context(running("scale-out", partitions, nodes, NODE_PROGRAM)) for _ in range(count)]
        parents = [psutil.Process(node.pid) for cluster in clusters for node in cluster.nodes]
        families = [[parent, *parent.children()] for parent in parents]
        groups = [quotas.group_of(each.pid for each in family) for family in families]
        processes = [each for family in families for each in family]
        yield Subject(clusters, groups, processes, partitions, scale)


@contextmanager
def connected(subject: Subject, load: Workload) -> Iterator[Contender]:
    """Start the clients of a load, and let them open their sessions."""
    workload, others = subject.workload(load), psutil.Process().children()
    addresses: list[Mapping[str, str]] = [{"servers": cluster.servers} for cluster in subject.clusters]
    with clients_of(
        "rewind", addresses, workload.in_flight, workload.clients, connections=workload.connections
    ) as fleet:
        sessions = workload.connections * subject.partitions
        fleet.do(
            tasks_of(replace(workload, in_flight=sessions), TURN_MAX_S, EVENT_BYTES, appends=OPENING_APPENDS * sessions)
        )
        clients = [each for each in psutil.Process().children() if each not in others]
        yield Contender(subject, fleet, workload, [*subject.processes, *clients])


@contextmanager
def suspended(processes: Sequence[psutil.Process]) -> Iterator[None]:
    """Stop processes meanwhile, so that their idle work disturbs nothing."""

    def send(number: int) -> None:
        for each in processes:
            with suppress(psutil.NoSuchProcess):
                each.send_signal(number)

    try:
        send(signal.SIGSTOP)
        yield
    finally:
        send(signal.SIGCONT)


def layout_of(cluster: LocalCluster) -> list[str]:
    """Return the number of partitions, and the fewest and most replicas and leaders on a node."""
    rows = [row for row in status_of(cluster)["partitions"] if row["partition"]]
    replicas = Counter(replica["node"] for row in rows for replica in row["replicas"])
    leaders = Counter(row["leader"] for row in rows)
    counts = (sorted(each[node.name] for node in cluster.nodes) for each in (replicas, leaders))
    return [str(len(rows)), *(f"{each[0]} to {each[-1]}".removeprefix(f"{each[-1]} to ") for each in counts)]


def row_of(nodes: int, layout: Sequence[str], rounds: Sequence[Mapping[int, Round]]) -> list[str]:
    """Return the table's row for one size. Each round has the figures of that size and of three nodes."""
    return [
        str(nodes),
        *layout,
        cell(each[nodes][RATE] for each in rounds),
        cell(each[NODES][RATE] for each in rounds),
        cell(each[nodes][RATE] / each[NODES][RATE] for each in rounds),
        *(rounded(median(each[nodes][name] for each in rounds)) for name in (COST, BUSY)),
    ]


def compare(control: Contender, large: Contender, rounds: int, seconds: float, share: float) -> Rounds:
    """Let a cluster and its control take turns. They alternate strictly, so that each turn follows a suspension."""
    found: Rounds = []
    for _ in range(rounds):
        figures = {}
        for active, waiting in ((control, large), (large, control)):
            with suspended(waiting.processes):
                figures[len(active.subject.clusters[0].nodes)] = active.measure(seconds, share)
        say(
            f"  {large.workload.name}: "
            + "; ".join(f"{size} nodes {each[RATE]:,.0f}" for size, each in figures.items())
        )
        found.append(figures)
    return found


def measure(
    series: str, sizes: Sequence[int], rounds: int, seconds: float, quotas: CpuQuotas, share: float
) -> tuple[Table, dict[str, dict[int, Rounds]]]:
    """Return the table of a series, and the rounds of each load and size."""
    found: dict[str, dict[int, Rounds]] = {load.name: {} for load in LOADS}
    layouts = {}
    for nodes in sizes:
        say(f"{series}, {nodes} nodes, {RATE}:")
        with started(series, NODES, round(nodes / NODES), quotas) as small, started(series, nodes, 1, quotas) as large:
            for load in LOADS:
                with connected(small, load) as control, connected(large, load) as contender:
                    found[load.name][nodes] = compare(control, contender, rounds, seconds, share)
            layouts[nodes] = layout_of(large.clusters[0])
    head = ["appends", "nodes", "partitions", "replicas a node", "leaders a node", RATE, "with 3 nodes"]
    rows = [[name, *row_of(nodes, layouts[nodes], found[name][nodes])] for name in found for nodes in sizes]
    return [[*head, "relative to 3 nodes", COST, BUSY], *rows], found


def summary_of(found: Mapping[str, Mapping[str, Mapping[int, Rounds]]], nodes: int) -> Table:
    """Return the manual's table: by series and load, the median rate of one size relative to that of three nodes."""
    head = [f"{nodes} nodes relative to {NODES}", *(f"{load.name} appends" for load in LOADS)]
    rows = [
        [
            series,
            *(
                rounded(median(each[nodes][RATE] / each[NODES][RATE] for each in by_size[nodes]))
                for by_size in loads.values()
            ),
        ]
        for series, loads in found.items()
    ]
    return [head, *rows]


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
    help=f"fixed: {PARTITIONS} partitions and the same load; proportional: partitions and load grow with the nodes.",
)
@click.option("--rounds", type=click.IntRange(1, 100), default=5, help="How often each size.")
@click.option("--seconds", type=click.FloatRange(0.1, TURN_MAX_S), default=3.0, help="How long each turn is.")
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
    """Compare clusters of several sizes with clusters of three nodes, each node under the same CPU quota."""
    with exit_on_error("scale_out"), CpuQuotas(cgroup or hierarchy(Path("/proc/mounts").read_text(), "cpu")) as quotas:
        load = sample_machine_load([])
        say(f"machine: {load}")
        if max(nodes) * quota >= load.cores:
            say("warning: the quotas leave no CPU for the clients, so the machine limits the result; lower --quota")
        found = {name: measure(name, nodes, rounds, seconds, quotas, quota) for name in series}
        sizes = f"{rounds} rounds of {seconds:g} s, {quota:g} cores a node"
        blocks: dict[str, Table | str] = {name: table for name, (table, _) in found.items()}
        blocks["summary"] = summary_of({name: figures for name, (_, figures) in found.items()}, max(nodes))
        blocks["conditions"] = conditions(sizes, load=load)
        publish("scale_out", blocks, {name: figures for name, (_, figures) in found.items()}, output)


if __name__ == "__main__":
    main()
