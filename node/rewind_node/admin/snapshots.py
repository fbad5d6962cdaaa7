"""What a node hands its HTTP process twice a second."""

from typing import Any

from rewind_node.peers.map_freshness import NOT_CURRENT, is_map_current
from rewind_node.state import State
from rewind_node.status import status


def snapshot(state: State) -> dict[str, Any]:
    """Return all that HTTP answers without asking.

    `appended`: by node ID, how many events it has committed as a leader, and when, by the monotonic clock here.
    """
    document = status(state)
    reports = state.peers.current_reports(state.now_us)
    appended = {node: [each.appended, each.heard_us] for node, each in reports.items() if each.appended is not None}
    return {
        "ready": document["ready"],
        "reasons": document["reasons"],
        "status": document,
        "metrics": state.metrics.snapshot(),
        "tokens": list(state.map.access.tokens.values()) if state.map else [],
        "tokens_behind": "" if is_map_current(state) else NOT_CURRENT,
        "appended": {**appended, state.me.id: [state.metrics.events_appended, state.now_us]},
    }
