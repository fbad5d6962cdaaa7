"""The scenario of `catch_up.py`: a node is stopped, misses data, and catches up under load.

The rule: a node has caught up once each of its replicas has applied what had been committed when it was started again.
Nodes report this twice a second, so times are accurate to half a second.
"""

import time
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass

from own_cluster import cpu_s_of
from programs import say

from maintenance.steady_load import SteadyLoad, figures_between
from rewind.bench.fleet import BenchError, Fleet, next_start_s
from rewind.bench.plan import LoadPlan, Target, new_tag
from rewind.bench.tasks import AppendTask
from rewind.bench.workloads import count_events
from rewind.blocking.store import Store
from rewind.urls import parse_target
from rewind_node.local.local_cluster import LocalCluster, LocalNode

CONTEXT = "default"
CLIENTS = 2
IN_FLIGHT = 16
BATCH = 100  # events in each append of the data that is missed
BYTES_ON_DISK = 2.0  # for each byte of events on each node: IDs, types, indexes and what LMDB leaves free
POLL_S = 0.05
ANSWER_TIMEOUT_S = 60.0  # for a running node to report its status
STALL_S = 120.0  # After this long without progress, the benchmark gives up.
EVER_S = float("inf")


@dataclass(frozen=True, slots=True)
class Sizes:
    """The data that the node misses, the steady append rate, and how long it is measured before and after."""

    missed_bytes: int
    event_bytes: int
    rate: float
    around_s: float

    @property
    def disk_bytes(self) -> float:
        """The approximate disk space that each node needs."""
        return self.missed_bytes * BYTES_ON_DISK

    @property
    def events(self) -> int:
        """The number of events that the node misses."""
        return max(1, self.missed_bytes // self.event_bytes)


@dataclass(frozen=True, slots=True)
class CaughtUp:
    """The result. `phases`: figures of the steady appends before, meanwhile and after; `cores`: CPU cores in use.

    `answered_s` and `caught_up_s` count from the node's start.
    """

    missed_events: int
    loading_s: float
    answered_s: float
    caught_up_s: float
    cores: Mapping[str, float]
    phases: Mapping[str, Mapping[str, float]]


def miss_and_catch_up(cluster: LocalCluster, sizes: Sizes) -> CaughtUp:
    """Run the scenario on the last node of an empty cluster."""
    away, target = cluster.nodes[-1], Target(cluster.servers, CONTEXT, None)
    say(f"stopping {away.name}")
    cluster.stop_node(away)
    say(f"appending {sizes.events:,} events that it misses")
    loading_s = _append_missed(target, sizes)
    say(f"that took {loading_s:.1f} s; from here on {sizes.rate:,.0f} appends a second")
    client = target.client()
    with (
        Store(parse_target(client.servers, client.context, client.timeout_s)) as store,
        SteadyLoad(target, sizes.rate, sizes.event_bytes) as load,
    ):
        store.open_context()
        _watch(load, sizes.around_s)
        goal, missed_events = _committed(cluster, away), count_events(store)
        cpu_s = {node.name: cpu_s_of(node) for node in cluster.nodes if node is not away}
        say(f"starting {away.name} again, {missed_events:,} events behind")
        started_s = time.monotonic()
        cluster.start_node(away)
        answered_s, caught_up_s = _follow(cluster, away, goal, load)
        took_s = caught_up_s - started_s
        cores = {node.name: (cpu_s_of(node) - cpu_s.get(node.name, 0.0)) / took_s for node in cluster.nodes}
        say(f"it has caught up after {took_s:.1f} s")
        _watch(load, sizes.around_s)
        slices = load.end()
    spans = {"before": (0.0, started_s), "meanwhile": (started_s, caught_up_s), "after": (caught_up_s, EVER_S)}
    return CaughtUp(
        missed_events=missed_events,
        loading_s=loading_s,
        answered_s=answered_s - started_s,
        caught_up_s=took_s,
        cores=cores,
        phases={name: figures_between(slices, *span) for name, span in spans.items()},
    )


def _append_missed(target: Target, sizes: Sizes) -> float:
    """Append the data that the node misses at full speed; return how long that took."""
    plan = LoadPlan(CLIENTS, IN_FLIGHT, 0.0, sizes.events, None, sizes.event_bytes, BATCH, "none", 1)
    tag = new_tag("missed")
    with Fleet(target.client().line(), CLIENTS) as fleet:
        begin_s = next_start_s()
        outcomes = fleet.do(
            [AppendTask(plan.pace(number, begin_s), plan.events_of(f"{tag}-{number}")) for number in range(CLIENTS)]
        )
    if failures := sum((Counter(each.failures) for each in outcomes), Counter[str]()):
        causes = ", ".join(f"{count:,} times {name}" for name, count in failures.items())
        raise BenchError(f"some of the data to be missed was not appended ({causes}); is the disk full, or too slow?")
    return max(each.ended_s for each in outcomes) - begin_s


def _watch(load: SteadyLoad, seconds: float) -> None:
    """Let the steady load run for a while."""
    until_s = time.monotonic() + seconds
    while time.monotonic() < until_s:
        load.check()
        time.sleep(POLL_S)


def _committed(cluster: LocalCluster, away: LocalNode) -> dict[int, int]:
    """Return each partition's commit index, as the running nodes report it."""
    goal: Counter[int] = Counter()
    for node in cluster.nodes:
        if node is not away:
            goal |= _commits_reported_by(cluster, node)
    return dict(goal)


def _commits_reported_by(cluster: LocalCluster, node: LocalNode) -> Counter[int]:
    """Return a node's commit indexes, from a report that is no older than the request."""
    asked_s = time.monotonic()
    while time.monotonic() < asked_s + ANSWER_TIMEOUT_S:
        looked_s, status = time.monotonic(), cluster.status_of(node)
        if status is not None and looked_s - status["age_ms"] / 1000 > asked_s:
            return Counter({row["partition"]: row["commit"] or 0 for row in status["partitions"]})
        time.sleep(POLL_S)
    raise BenchError(f"node {node.name} no longer reports its status: {node.last_log_line()}")


def _follow(cluster: LocalCluster, node: LocalNode, goal: Mapping[int, int], load: SteadyLoad) -> tuple[float, float]:
    """Wait until a node has applied the goal; return the times of its first report and of reaching the goal."""
    answered_s, furthest, furthest_s = None, 0, time.monotonic()
    while True:
        load.check()
        if (code := node.exit_code()) is not None:
            raise BenchError(f"node {node.name} ended with exit code {code}: {node.last_log_line()}")
        applied, now_s = _applied(cluster, node), time.monotonic()
        if applied:
            answered_s = answered_s or now_s
            if all(applied.get(partition, 0) >= index for partition, index in goal.items()):
                return answered_s, now_s
        if (reached := sum(applied.values())) > furthest:
            furthest, furthest_s = reached, now_s
        elif now_s > furthest_s + STALL_S:
            raise BenchError(
                f"node {node.name} has applied {furthest:,} of {sum(goal.values()):,} entries, and no more for "
                f"{STALL_S:.0f} s: {node.last_log_line()}"
            )
        time.sleep(POLL_S)


def _applied(cluster: LocalCluster, node: LocalNode) -> dict[int, int]:
    """Return the applied indexes of a node's replicas, or nothing while it does not report."""
    status = cluster.status_of(node) or {"partitions": []}
    return {
        row["partition"]: replica["applied"] or 0
        for row in status["partitions"]
        for replica in row["replicas"]
        if replica["node"] == node.name
    }
