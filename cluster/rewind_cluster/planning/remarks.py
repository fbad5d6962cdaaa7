"""What an operator is told beside the data that moves: what else changes, and where nothing does."""

from collections.abc import Iterator, Mapping, Sequence

from rewind_cluster.control_records import Change, NodeState, SettingChange, StateChange
from rewind_cluster.founding import odd
from rewind_cluster.planning.layout import Layout, Situation


def remarks_on(verb: str, arguments: Mapping[str, str], changes: Sequence[Change], situation: Situation) -> list[str]:
    """Return lines for people about an operation, given the changes that `changes_for` has made of it."""
    if not changes:
        return list(_of_nothing(verb, arguments["node"], situation))
    after = Layout(situation, changes)
    remarks = [f"the setting {arguments['name']} will be {arguments['value']!r}"] if verb == "set" else []
    for change in changes:
        match change:
            case StateChange(state=NodeState.DRAINED):
                remarks.append(f"node {after.nodes[change.node].name} will lead nothing, and get nothing new")
            case SettingChange(name="replicas"):
                remarks += _of_replicas(after)
    return remarks


def _of_nothing(verb: str, name: str, situation: Situation) -> Iterator[str]:
    if verb == "node remove":
        yield f"nothing is left to do: {name} has been removed"
        return
    yield f"nothing is taken back: {name} is not drained, and does not leave"
    if name in situation.map.removed.values():
        yield "another node of this name has been removed for ever"


def _of_replicas(layout: Layout) -> Iterator[str]:
    replicas = layout.settings.replicas
    nodes = sum(state is not NodeState.LEAVING for state in layout.states.values())
    if replicas == 1:
        yield "then a partition is away with its node, and lost with its disk"
    elif nodes < replicas:
        yield f"there are nodes for {odd(nodes)} only: start {replicas - nodes} more"
