"""The rebalancing scenario of `replace.py`: it doubles the nodes, and measures what moves and what that costs.

Each measurement is compared with the same Raft groups a moment earlier, under the same load.
"""

import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path

from own_cluster import NODES, status_of
from programs import say

from maintenance.catching_up import CONTEXT
from maintenance.commit_times import CommitTimes, commit_times
from maintenance.group_changes import changes_logged_by, count_copies, joint_spans_s, least_moves, vote_changes
from maintenance.pauses import NEAR_S, TimedLoad, acknowledged, pauses_ms
from maintenance.replacing import POLL_S, Sizes, Status, wait_until
from maintenance.steady_load import Slice, figures_between
from rewind.bench.plan import Target
from rewind_node.local.demo import free_port_base
from rewind_node.local.local_cluster import PORTS_PER_NODE, LocalCluster, LocalNode
from rewind_node.placement.replica_lifecycle import GRACE_US

GRACE_S = GRACE_US / 1e6  # between a replica's end and the deletion of its data
SAMPLE_S = 1.0
ROW_S = 15.0  # After the deletion has begun, each row of the table of commits covers this long.


@dataclass(frozen=True, slots=True)
class Commits:
    """Commit latencies of the nodes that delete data, and append latency, in one period."""

    name: str
    count: int
    p50_ms: float
    p99_ms: float
    append_p99_ms: float | None


@dataclass(frozen=True, slots=True)
class Spread:
    """The result. Pauses are the longest around each moment; `quiet_ms` are those before the rebalancing."""

    seconds: float
    moves: int
    least_moves: int
    quiet_ms: list[float]
    hand_overs_ms: list[float]
    votes_ms: list[float]
    joint_ms: list[float]
    commits: list[Commits]


class _Samples:
    """Samples of some nodes' commit histograms, taken every second during a load."""

    def __init__(self, nodes: list[LocalNode], check: Callable[[], None]) -> None:
        self._nodes = nodes
        self._check = check
        self._found: list[tuple[float, CommitTimes]] = []

    def poll(self) -> None:
        """Take a sample if one is due."""
        self._check()
        if not self._found or time.monotonic() > self._found[-1][0] + SAMPLE_S:
            self._found.append((time.monotonic(), commit_times(self._nodes)))

    def poll_until(self, until_s: float) -> None:
        """Take samples for a while."""
        while time.monotonic() < until_s:
            self.poll()
            time.sleep(POLL_S)

    def between(self, from_s: float, until_s: float) -> CommitTimes:
        """Return the commits within a period, accurate to a second at each end."""
        return self._at(until_s).less(self._at(from_s))

    def _at(self, moment_s: float) -> CommitTimes:
        return next((times for at_s, times in self._found if at_s >= moment_s), self._found[-1][1])


def spread(cluster: LocalCluster, sizes: Sizes, after_s: float) -> Spread:
    """Double the number of nodes, and watch until long after the data that moved has been deleted."""
    old = list(cluster.nodes)
    before = _replicas(status_of(cluster))
    with TimedLoad(Target(cluster.servers, CONTEXT, None), sizes.rate, sizes.event_bytes) as load:
        samples = _Samples(old, load.check)
        samples.poll_until(time.monotonic() + sizes.around_s)
        say(f"starting {NODES} more nodes beside {sizes.rate:,.0f} appends a second")
        started_s = time.monotonic()
        _start_more(cluster)
        wait_until(cluster, lambda status: _is_spread(status, len(cluster.nodes)), samples.poll)
        spread_s = time.monotonic()
        say(f"replicas were spread after {spread_s - started_s:.1f} s; watching until their old data has been deleted")
        samples.poll_until(spread_s + GRACE_S + after_s)
        ended_s = time.monotonic()
        slices = load.end()
    changes, times_s = changes_logged_by(cluster.nodes).between(started_s, ended_s), acknowledged(slices)
    quiet = [(partition, started_s - NEAR_S - second) for partition in times_s for second in range(int(sizes.around_s))]
    return Spread(
        seconds=spread_s - started_s,
        moves=count_copies(changes.members),
        least_moves=least_moves(list(before.values()), len(cluster.nodes)),
        quiet_ms=pauses_ms(times_s, quiet),
        hand_overs_ms=pauses_ms(times_s, [(each.partition, each.at_s) for each in changes.leaders]),
        votes_ms=pauses_ms(times_s, [(each.partition, each.at_s) for each in vote_changes(changes.members)]),
        joint_ms=[1000 * span_s for span_s in joint_spans_s(changes.members)],
        commits=_commits(samples, slices, (started_s - sizes.around_s, started_s, spread_s, ended_s)),
    )


def _start_more(cluster: LocalCluster) -> None:
    """Start nodes that join, configured with only the cluster's addresses as seeds."""
    directory, port_base = Path(cluster.nodes[0].directory).parent, free_port_base(NODES)
    for number in range(NODES):
        node = LocalNode(
            f"n{NODES + number + 1}", port_base + PORTS_PER_NODE * number, directory / f"n{NODES + number + 1}"
        )
        cluster.nodes.append(node)
        cluster.start_node(node)


def _replicas(status: Status) -> dict[str, int]:
    return {row["name"]: row["replicas"] for row in status["nodes"]}


def _is_spread(status: Status, nodes: int) -> bool:
    """Return whether the nodes' replica counts differ by at most one, and nothing is moving."""
    counts: Mapping[str, int] = _replicas(status)
    return len(counts) == nodes and max(counts.values()) - min(counts.values()) <= 1 and not status["work"]


def _commits(samples: _Samples, slices: list[Slice], moments: tuple[float, float, float, float]) -> list[Commits]:
    """Return the commits by period: before, while replicas moved, until data was deleted, and after that."""
    began_s, started_s, spread_s, ended_s = moments
    deleting_s = spread_s + GRACE_S
    parts = [
        (f"{NODES} nodes, before", began_s, started_s),
        ("replicas move", started_s, spread_s),
        (f"{2 * NODES} nodes, until the last data is deleted", spread_s, deleting_s),
    ]
    while deleting_s + ROW_S <= ended_s:
        second = round(deleting_s - spread_s - GRACE_S)
        parts.append((f"{second} to {second + ROW_S:.0f} s after deletion began", deleting_s, deleting_s + ROW_S))
        deleting_s += ROW_S
    found = []
    for name, from_s, until_s in parts:
        commits, felt = samples.between(from_s, until_s), figures_between(slices, from_s, until_s)
        found.append(
            Commits(
                name, commits.count, commits.quantile_ms(0.5), commits.quantile_ms(0.99), felt.get("append p99, ms")
            )
        )
    return found
