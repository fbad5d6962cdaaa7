"""The replacement scenario of `replace.py`: a node loses its disk, and is restarted under its name.

A node is replaced once the cluster has converged with as many replicas on the new one as the old one had. Nodes report
this twice a second, so times are accurate to half a second.
"""

import shutil
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

from own_cluster import status_of
from programs import say
from workloads import BATCHES, clients_of, tasks_of

from maintenance.steady_load import SteadyLoad, figures_between
from rewind.bench.fleet import BenchError
from rewind.bench.plan import ENDLESS_S, Target
from rewind_node.local.local_cluster import LocalCluster, LocalNode

CONTEXT = "default"
POLL_S = 0.1
SETTLE_S = 2.0  # for the nodes' background work after the last appends
STALL_S = 120.0  # After this long without progress, the benchmark gives up.
KILL_S = 1.5  # for the killed node's partitions to elect leaders; measured apart from the copying

Status = Mapping[str, Any]


@dataclass(frozen=True, slots=True)
class Sizes:
    """The data on each node, the steady append rate, and how long it is measured before and after."""

    held_bytes: int
    event_bytes: int
    rate: float
    around_s: float


@dataclass(frozen=True, slots=True)
class Replaced:
    """The time from the kill to the replacement, and the figures of any steady appends by phase.

    `waited_s`: the part of that time before the first replica began to be copied.
    """

    seconds: float
    waited_s: float
    phases: Mapping[str, Mapping[str, float]]


def fill(cluster: LocalCluster, sizes: Sizes) -> None:
    """Append the data that each node is to hold, at full speed."""
    appends = -(-sizes.held_bytes // (sizes.event_bytes * BATCHES.batch * BATCHES.clients))
    with clients_of("rewind", {"servers": cluster.servers}, BATCHES.in_flight, BATCHES.clients) as fleet:
        outcomes = fleet.do(tasks_of(BATCHES, ENDLESS_S, sizes.event_bytes, appends=appends))
    if any(each.failures for each in outcomes):
        raise BenchError("not all events could be appended; is the disk full, or too slow?")
    time.sleep(SETTLE_S)


def replace_idle(cluster: LocalCluster, node: LocalNode) -> Replaced:
    """Replace a node of an idle cluster."""
    return Replaced(*_replace(cluster, node, lambda: None), {})


def replace_beside(cluster: LocalCluster, node: LocalNode, sizes: Sizes) -> Replaced:
    """Replace a node beside a steady rate of appends."""
    with SteadyLoad(Target(cluster.servers, CONTEXT, None), sizes.rate, sizes.event_bytes) as load:
        _watch(sizes.around_s, load.check)
        killed_s = time.monotonic()
        times_s = _replace(cluster, node, load.check)
        done_s = time.monotonic()
        _watch(sizes.around_s, load.check)
        slices = load.end()
    bounds = (0.0, killed_s - 0.5, killed_s + KILL_S, done_s, float("inf"))
    names = ("before", "while it was killed", "while it was replaced", "after")
    spans = zip(names, bounds, bounds[1:], strict=False)
    return Replaced(*times_s, {name: figures_between(slices, *span) for name, *span in spans})


def _replace(cluster: LocalCluster, node: LocalNode, check: Callable[[], None]) -> tuple[float, float]:
    """Kill a node, delete its directory, restart it; return the total time, and the time before copying began."""
    old = next(row for row in status_of(cluster)["nodes"] if row["name"] == node.name)
    say(f"killing {node.name}, deleting its directory, and starting it again")
    killed_s = time.monotonic()
    cluster.kill(node)
    shutil.rmtree(node.directory)
    cluster.start_node(node)

    def is_replaced(status: Status) -> bool:
        return any(
            row["name"] == node.name and row["id"] != old["id"] and row["replicas"] == old["replicas"]
            for row in status["nodes"]
        )

    _wait_until(cluster, lambda status: status["work"] or is_replaced(status), check)
    waited_s = time.monotonic() - killed_s
    _wait_until(cluster, is_replaced, check)
    seconds = time.monotonic() - killed_s
    say(f"it was replaced after {seconds:.1f} s")
    _wait_until(cluster, lambda status: not status["work"], check)  # the former node is removed
    return seconds, waited_s


def _wait_until(cluster: LocalCluster, is_done: Callable[[Status], object], check: Callable[[], None]) -> None:
    """Wait until a status satisfies a condition; raise if a node exits or progress stalls."""
    work, moved_s = None, time.monotonic()
    while not is_done(status := status_of(cluster)):
        check()
        for node in cluster.nodes:
            if (code := node.exit_code()) is not None:
                raise BenchError(f"node {node.name} ended with exit code {code}: {node.last_log_line()}")
        if status["work"] != work:
            work, moved_s = status["work"], time.monotonic()
        elif time.monotonic() > moved_s + STALL_S:
            reasons = "; ".join([*status["work"], *status["attention"]]) or "no reason is reported"
            raise BenchError(f"nothing has advanced for {STALL_S:.0f} s: {reasons}")
        time.sleep(POLL_S)


def _watch(seconds: float, check: Callable[[], None]) -> None:
    """Let a steady load run for a while."""
    until_s = time.monotonic() + seconds
    while time.monotonic() < until_s:
        check()
        time.sleep(POLL_S)
