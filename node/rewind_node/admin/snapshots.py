"""The snapshot that a node hands its HTTP process twice a second.

Most snapshots have no status document, because building it twice a second would be a third of an idle node's work, and
more with many partitions. The HTTP process asks for one when a request needs it.
"""

from typing import Any

from rewind_node.health.readiness import reasons_not_ready
from rewind_node.peers.map_freshness import NOT_CURRENT, is_map_current
from rewind_node.state import State
from rewind_node.status import status


def snapshot(state: State, *, with_status: bool = True) -> dict[str, Any]:
    """Return all that HTTP answers without asking.

    `appended`: by node ID, how many events it has committed as a leader, and when, by the monotonic clock here.
    """
    reasons = reasons_not_ready(state)
    reports = state.peers.current_reports(state.now_us)
    appended = {node: [each.appended, each.heard_us] for node, each in reports.items() if each.appended is not None}
    return {
        "ready": not reasons,
        "reasons": reasons,
        **({"status": status(state)} if with_status else {}),
        "metrics": state.metrics.snapshot(),
        "tokens": list(state.map.access.tokens.values()) if state.map else [],
        "tokens_behind": "" if is_map_current(state) else NOT_CURRENT,
        "appended": {**appended, state.me.id: [state.metrics.events_appended, state.now_us]},
    }
