"""What an operator is told beside the data that moves: what else changes, and where nothing does."""

from collections.abc import Iterator, Mapping, Sequence

from rewind_cluster.control_records import Change, NodeState, SettingChange, StateChange
from rewind_cluster.founding import odd
from rewind_cluster.planning.balancing import lacking_room
from rewind_cluster.planning.forecast import begins_balancing
from rewind_cluster.planning.layout import Layout, Situation
from rewind_cluster.planning.obstacles import listed, partition_list
from rewind_cluster.raft.quorum import majority


def remarks_on(verb: str, arguments: Mapping[str, str], changes: Sequence[Change], situation: Situation) -> list[str]:
    """Return lines for people about an operation, given the changes that `changes_for` has made of it."""
    if not changes and verb == "partition move":
        return [f"partition {arguments['partition']} is assigned to {arguments['target']} already"]
    if not changes:
        return list(_of_nothing(verb, arguments["node"], situation))
    after = Layout(situation, changes)
    remarks = [f"the setting {arguments['name']} will be {arguments['value']!r}"] if verb == "set" else []
    for change in changes:
        match change:
            case StateChange(state=NodeState.DRAINED):
                remarks.append(f"node {after.nodes[change.node].name} will lead nothing, and get nothing new")
                remarks += _of_stopping(after, change.node)
            case SettingChange(name="replicas"):
                remarks += _of_replicas(after)
            case SettingChange(name="spread"):
                remarks.append("replicas stay where they are; to spread them by these labels: rewind balance")
    if any(map(begins_balancing, changes)):
        remarks += _of_balancing(after)
    return remarks


def _of_stopping(layout: Layout, node: str) -> Iterator[str]:
    """Warn where a drained node cannot be stopped for its maintenance."""
    needing = [
        partition
        for partition in sorted(layout.held[node])
        if sum(other != node and layout.is_connected(other) for other in layout.places[partition])
        < majority(len(layout.places[partition]))
    ]
    if needing and layout.is_connected(node):
        yield f"do not stop {layout.nodes[node].name} yet: {partition_list(needing)} would have no majority"


def _of_balancing(layout: Layout) -> Iterator[str]:
    active = [node for node, state in layout.states.items() if state is NodeState.ACTIVE]
    if absent := [layout.nodes[node].name for node in active if not layout.is_connected(node)]:
        yield f"balancing does not end until {listed(absent)} can take part, or is removed"
    elif short := [layout.nodes[node].name for node in lacking_room(layout)]:
        yield f"balancing does not end until there is more free disk space on {listed(short)}"


def _of_nothing(verb: str, name: str, situation: Situation) -> Iterator[str]:
    if verb in ("node remove", "node replace"):
        yield f"nothing is left to do: {name} has been removed"
        return
    yield f"nothing is taken back: {name} is not drained, and does not leave"
    if name in situation.map.removed.values():
        yield "another node of this name has been removed for ever"


def _of_replicas(layout: Layout) -> Iterator[str]:
    replicas = layout.settings.replicas
    nodes = len({node.name for node in layout.nodes.values() if layout.states[node.id] is not NodeState.LEAVING})
    if replicas == 1:
        yield "then a partition is away with its node, and lost with its disk"
    elif nodes < replicas:
        yield f"there are nodes for {odd(nodes)} only: start {replicas - nodes} more"
