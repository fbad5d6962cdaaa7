"""The gauges that repeat the status for Prometheus: its verdict, the missing nodes, and this node's replicas."""

from collections import Counter
from statistics import fmean

from rewind_cluster.control_records import NodeState
from rewind_cluster.names import CONTROL
from rewind_cluster.status import AWAY, Status
from rewind_node.health.readiness import takeovers
from rewind_node.state import State


def measure_status(state: State, status: Status) -> None:
    """Set the gauges from a status that was just built."""
    metrics = state.metrics
    metrics.health = {status["health"]: 1}
    metrics.alert_lines = dict(Counter(status["alert_topics"]))
    if state.map is None:
        return
    metrics.nodes_missing = sum(
        row["state"] in AWAY and row["duty"] == NodeState.ACTIVE and not row["former"] for row in status["nodes"]
    )
    commits = {row["partition"]: row["commit"] or 0 for row in status["partitions"]}
    metrics.replica_lag = {
        partition: max(0, commits[partition] - replica.applied) for partition, replica in state.replicas.items()
    }
    metrics.rebuild_progress = _rebuild_progress(state, commits)


def _rebuild_progress(state: State, commits: dict[int, int]) -> float | None:
    """Return the mean share of this node's replicas that is copied and applied, or None if all are complete.

    A complete replica counts as 1 whatever its lag, so that appends alone never make the figure rise.
    """
    shares = {partition: 0.0 for partitions in takeovers(state).values() for partition in partitions}
    for partition, replica in state.replicas.items():
        raft, commit = replica.raft, max(1, commits[partition])
        is_complete = raft.replica in raft.membership.voters and not replica.is_rebuilding
        done = min(raft.log.last_index, commit) + min(replica.applied, commit)
        shares[partition] = 1.0 if is_complete else done / (2 * commit)
    shares.pop(CONTROL, None)  # Most nodes of a large cluster never vote in it.
    return fmean(shares.values()) if min(shares.values(), default=1) < 1 else None
