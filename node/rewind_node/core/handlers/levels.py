"""The refusal of requests that need a feature level which the cluster does not have yet.

An older node ignores what it does not know, such as a condition, and would accept the append unchecked. So a client
checks the node's level before each send, and a node checks the cluster's level.

The controller announces a rise of the level in its status report, and logs it only when each recent report has repeated
that. From then on a node tells clients to retry, so none refuses a request because it has not heard of the rise.
"""

from rewind_cluster import feature_levels
from rewind_cluster.batches import AppendRun
from rewind_cluster.names import CONTROL
from rewind_cluster.planning.obstacles import level_obstacle
from rewind_cluster.protocol.client_messages import Code
from rewind_cluster.tags import PACKED_TAGS_KEY
from rewind_node.state import State, is_level_due, is_map_current

LAGGING = Code.CONTEXT_LAGGING, "the cluster's feature level is about to rise, or this node does not know it yet"


def query_refusal(state: State) -> tuple[Code, str] | None:
    """Return why a read or subscription by query cannot be served, or None."""
    if not (obstacle := level_obstacle(state.cluster_map, feature_levels.TAGS)):
        return None
    return LAGGING if _may_lag(state) else (Code.INVALID, f"queries need level {feature_levels.TAGS}: {obstacle}")


def awaits_level(state: State, run: AppendRun) -> bool:
    """Return whether a run needs a level that the cluster may already have, or is about to log, so it should retry.

    Otherwise the run's validation refuses it for good.
    """
    if run.condition or PACKED_TAGS_KEY in run.events:
        level = feature_levels.TAGS
    else:
        level = run.deletion.level if run.deletion else feature_levels.MARKS if run.marks else 0
    return state.cluster_map.level < level and _may_lag(state)


def _may_lag(state: State) -> bool:
    """Return whether the level is about to rise, or may have risen in an entry that this node has not applied."""
    control = state.control
    if control is None or state.cluster_map.first_changes() or control.applied < control.raft.log.last_index:
        return True
    return is_level_due(state) or not ((control.leading or _hears_controller(state)) and is_map_current(state))


def _hears_controller(state: State) -> bool:
    """Return whether partition 0's leader has reported recently, and since its election."""
    term, leader = state.leaders.of(CONTROL)
    report = state.peers.current_reports(state.now_us).get(leader)
    rows = report.status.replicas if report is not None else ()
    return any((row.partition, row.role, row.term) == (CONTROL, "leader", term) for row in rows)
