"""Metadata changes by the controller or an operator: partition 0's records from feature level 2 on.

Partition 0 is the metadata log, and the controller is its leader. A *placement* lists the nodes of a partition.
A change is a record's payload. `ClusterMap.body` encodes changes and `ClusterMap.apply` applies them. The meaning of a
record never changes; a new meaning needs a new kind. Readers accept longer payloads than they know.
"""

from collections.abc import Sequence
from enum import StrEnum
from typing import Any, NamedTuple

from rewind_cluster.access.users import ACCESS_KINDS, AccessChange, unpack_access_change
from rewind_cluster.errors import ProtocolError
from rewind_cluster.records import RecordKind
from rewind_cluster.wire import check_shape


class NodeState(StrEnum):
    """A node's administrative state."""

    ACTIVE = "active"
    DRAINED = "drained"  # The node keeps its data, but leads no partition and gets no new replicas.
    LEAVING = "leaving"  # The node is being decommissioned: its replicas move to other nodes.
    REMOVED = "removed"  # Removal is permanent: no node accepts this ID again.


class FeatureLevelChange(NamedTuple):
    """From here on, records and messages of this feature level may be written and sent."""

    level: int


class StateChange(NamedTuple):
    """A node's state changes. `successor`: the ID of the node that takes over all its replicas, "" for none."""

    node: str
    state: NodeState
    successor: str = ""


class PlacementChange(NamedTuple):
    """A partition's new placement: node IDs, in order of leader preference.

    `recreated`: those whose replica can never vote again, and is recreated under a new ID. `pinned`: an operator has
    pinned the placement, and it is left alone until the next rebalance starts.
    """

    partition: int
    nodes: Sequence[str]
    recreated: Sequence[str] = ()
    pinned: bool = False


class PlacementConverged(NamedTuple):
    """A Raft group has reached the placement at `placement_index`: its members match, respond and have caught up."""

    partition: int
    placement_index: int


class SettingChange(NamedTuple):
    """A setting's new value, as text; see `rewind_cluster.settings`."""

    name: str
    value: str


class ContextDeletion(NamedTuple):
    """A context is deleted: its name can be reused, its number cannot. From feature level 4 on."""

    number: int


class Retention(NamedTuple):
    """A context's retention policy from here on; 0 is no limit. From feature level 5 on.

    An event expires when it is older than `max_age_us`, or when `max_events` newer ones follow it in its partition.
    """

    context: int
    max_age_us: int = 0
    max_events: int = 0


Change = (
    FeatureLevelChange
    | StateChange
    | PlacementChange
    | PlacementConverged
    | SettingChange
    | ContextDeletion
    | Retention
    | AccessChange
)

KINDS: dict[type[Any], RecordKind] = {
    FeatureLevelChange: RecordKind.LEVEL,
    StateChange: RecordKind.STATE,
    PlacementChange: RecordKind.PLACE,
    PlacementConverged: RecordKind.SETTLED,
    SettingChange: RecordKind.SETTING,
    ContextDeletion: RecordKind.CONTEXT_DELETION,
    Retention: RecordKind.RETENTION,
    **ACCESS_KINDS,
}


def holds_level(changes: Sequence[Change]) -> bool:
    """Return whether the changes only set `hold-level`, the one change that a cluster of level 1 accepts."""
    return len(changes) == 1 and isinstance(changes[0], SettingChange) and changes[0].name == "hold-level"


def unpack_change(kind: int, payload: Any) -> Change | None:  # noqa: PLR0911 - one for each kind
    """Return the change in a record's payload, None for a record of another kind, or raise `ProtocolError`."""
    if kind == RecordKind.LEVEL:
        return FeatureLevelChange(*check_shape("a level", payload, int)[:1])
    if kind == RecordKind.STATE:
        node, state, successor = check_shape("a node's state", payload, str, str, str)[:3]
        if state not in set(NodeState):
            raise ProtocolError(f"a node's state is {state!r}, which there is not")
        return StateChange(node, NodeState(state), successor)
    if kind == RecordKind.PLACE:
        partition, nodes, recreated, pinned = check_shape("a place", payload, int, list, list, bool)[:4]
        if not nodes or not all(type(node) is str for node in (*nodes, *recreated)) or len(set(nodes)) != len(nodes):
            raise ProtocolError("a placement is not a list of distinct nodes")
        return PlacementChange(partition, tuple(nodes), tuple(recreated), pinned)
    if kind == RecordKind.SETTLED:
        return PlacementConverged(*check_shape("what is settled", payload, int, int)[:2])
    if kind == RecordKind.SETTING:
        return SettingChange(*check_shape("a setting", payload, str, str)[:2])
    if kind == RecordKind.CONTEXT_DELETION:
        return ContextDeletion(*check_shape("a context's deletion", payload, int)[:1])
    if kind == RecordKind.RETENTION:
        return _unpack_retention(payload)
    return unpack_access_change(kind, payload)


def _unpack_retention(payload: Any) -> Retention:
    retention = Retention(*check_shape("a retention policy", payload, int, int, int)[:3])
    if min(retention) < 0:
        raise ProtocolError("a retention policy has a limit below 0")
    return retention
