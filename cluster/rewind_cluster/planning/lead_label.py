"""The label `lead=no`, which keeps leaderships away from a node, for example one that is far from the applications.

It is a preference, and changes no election: such a node votes, and leads whenever no other can.
"""

from collections.abc import Callable, Iterable, Mapping

from rewind_cluster.control_records import NodeState
from rewind_cluster.protocol.nodes import NodeInfo

NO_LEAD = {"lead": "no"}


def has_no_lead_label(node: NodeInfo | None) -> bool:
    """Return whether a node is known to have the label."""
    return node is not None and NO_LEAD.items() <= node.labels.items()


def leader_candidates(
    node_ids: Iterable[str], nodes: Mapping[str, NodeInfo], state_of: Callable[[str], NodeState]
) -> tuple[str, ...]:
    """Return those of a partition's nodes that may be its preferred leader, in order.

    They are the active nodes without the label or, if there is none, all active nodes.
    """
    active = tuple(node for node in node_ids if state_of(node) is NodeState.ACTIVE)
    return tuple(node for node in active if not has_no_lead_label(nodes.get(node))) or active
