"""Whether a node's map is current enough to say that a user, token, grant or context does not exist.

A node that joins begins with the map of the bootstrap, and one that restarts with the map that it had. Until it has
caught up with partition 0, "unknown" may only mean "not read yet", and clients are asked to retry.
"""

from rewind_cluster.names import CONTROL
from rewind_node.state import State

NOT_CURRENT = "this node is not ready yet: it has not caught up with the cluster's users and contexts; retry"


def is_map_current(state: State) -> bool:
    """Return whether this node has applied all that partition 0's leader had committed by its last report."""
    control = state.control
    if control is None or state.me.id not in control.map.nodes:
        return False
    raft = control.raft
    if control.leading:
        return raft.log.term_at(control.applied) == raft.term
    report = state.peers.reports.get(state.leaders.of(CONTROL)[1])
    rows = report.replicas if report is not None else ()
    return any(row.partition == CONTROL and control.applied >= row.commit for row in rows)
