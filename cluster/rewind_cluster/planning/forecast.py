"""The forecast of an operation's effects, as text for people and as data for programs."""

from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from rewind_cluster.bootstrap import odd
from rewind_cluster.control_records import Change, NodeState, PlacementChange, SettingChange, StateChange
from rewind_cluster.formatting import format_bytes, format_transfer_time, listed, partition_list
from rewind_cluster.planning.balancing import lacking_room
from rewind_cluster.planning.layout import Layout, Situation
from rewind_cluster.planning.obstacles import obstacles_of
from rewind_cluster.planning.planner import plan
from rewind_cluster.raft.quorum import majority


class ReplicaCopy(NamedTuple):
    """A copy of a partition that a node will get."""

    partition: int
    target: str
    bytes: int


class Forecast:
    """The effects of an operator's changes, assuming that nothing else happens."""

    def __init__(self, situation: Situation, changes: Sequence[Change]) -> None:
        self._before = Layout(situation)
        self._is_about_placement = not changes or any(map(_is_about_placement, changes))
        balance = SettingChange("balance", "yes" if any(map(begins_balancing, changes)) else "no")
        self._after = Layout(situation, [*changes, balance])
        self._concerned = _concerned(self._before, self._after, changes)
        self._steps = plan(self._after)

    def advance(self) -> bool:
        """Plan one more step, and return False if there was none left. A node plans one step per loop iteration."""
        return next(self._steps, None) is not None

    @property
    def moves(self) -> list[ReplicaCopy]:
        """The copies that nodes will get, including those in progress; none of a partition without a majority."""
        return [
            ReplicaCopy(partition, self._after.nodes[node].name, self._after.situation.sizes.get(partition, 0))
            for partition in self._concerned
            if partition not in self._after.without_majority
            for node in self._after.places[partition]
            if node not in self._before.settled[partition]
        ]

    @property
    def leaders(self) -> dict[int, str]:
        """The nodes that will lead partitions which stay where they are."""
        places = {
            partition: (self._before.places[partition], self._after.places[partition]) for partition in self._concerned
        }
        return {
            partition: self._after.nodes[new[0]].name
            for partition, (old, new) in places.items()
            if new[0] != old[0] and set(new) == set(old) and partition not in self._after.without_majority
        }

    @property
    def waits(self) -> dict[int, str]:
        """The reasons why partitions that should move cannot."""
        return {partition: why for partition, why in obstacles_of(self._after).items() if partition in self._concerned}

    def result(self) -> dict[str, Any]:
        """Return the forecast as data for programs."""
        return {
            "moves": [move._asdict() for move in self.moves],
            "leaders": {str(partition): node for partition, node in self.leaders.items()},
            "waits": {str(partition): why for partition, why in self.waits.items()},
        }

    def lines(self) -> list[str]:
        """Return the forecast as text. It promises no duration or replica count while a partition is blocked."""
        waits = self.waits
        lines = [_describe_moves(self.moves, 0 if waits else self._after.situation.pace)] if self.moves else []
        before, after = (
            {len(each.places[partition]) for partition in self._concerned} for each in (self._before, self._after)
        )
        if len(after) == 1 and not waits and (lines or after != before):
            (size,) = after
            lines.append(f"each {'keeps' if after == before else 'will have'} {size} replica{'s' if size > 1 else ''}")
        lines += [f"{node} is to lead partition {partition}" for partition, node in self.leaders.items()]
        lines += self._exposures()
        alike: dict[str, list[int]] = defaultdict(list)
        for partition, why in sorted(waits.items()):
            alike[why].append(partition)
        lines += [f"{partition_list(each)} wait{'s' * (len(each) == 1)}: {why}" for why, each in alike.items()]
        return lines or (["no data moves"] if self._is_about_placement else [])

    def _exposures(self) -> list[str]:
        """Return warnings about partitions that survive the loss of a failure domain now, and will not afterwards."""
        domains = self._after.domains
        exposed: dict[str, list[int]] = defaultdict(list)
        for partition in self._concerned:
            old, new = (domains.tolerance(each.places[partition]) for each in (self._before, self._after))
            lost = (label for label, was, will in zip(domains.labels, old, new, strict=True) if was and not will)
            if label := next(lost, ""):
                exposed[label].append(partition)
        return [
            f"{partition_list(partitions)} will no longer survive the loss of one {label}"
            for label, partitions in exposed.items()
        ]


def begins_balancing(change: Change) -> bool:
    """Return whether a change starts a rebalance: explicitly, or because a node becomes active again."""
    is_back = isinstance(change, StateChange) and change.state is NodeState.ACTIVE
    return is_back or change == SettingChange("balance", "yes")


def _is_about_placement(change: Change) -> bool:
    return not isinstance(change, SettingChange) or change.name in ("replicas", "spread") or begins_balancing(change)


def _concerned(before: Layout, after: Layout, changes: Sequence[Change]) -> list[int]:
    """Return the partitions that the changes affect, so that the obstacles of others are not reported."""
    concerned: set[int] = set()
    for change in changes:
        match change:
            case _ if begins_balancing(change):
                concerned.update(before.places)
            case StateChange(state=NodeState.LEAVING):
                concerned |= before.held[change.node]
                concerned.update(each for each in before.moving if change.node in before.settled[each])
            case StateChange():
                concerned |= before.held[change.node]
            case PlacementChange():
                concerned.add(change.partition)
            case SettingChange(name="replicas" | "spread"):
                concerned.update(before.places)
            case SettingChange(name="replace-after"):
                concerned.update(*(before.held[node] for node in after.given_up() - before.given_up()))
    return sorted(concerned)


def _describe_moves(moves: list[ReplicaCopy], pace: int) -> str:
    partitions = {move.partition for move in moves}
    targets = Counter(move.target for move in moves)
    if len(partitions) == 1:
        what = f"partition {moves[0].partition} goes to {listed(sorted(targets))}"
    else:
        shares = [f"{node} ({count})" for node, count in sorted(targets.items())]
        what = f"{len(partitions)} partitions go to {listed(shares)}"
    told = f"{what}: {format_bytes(sum(move.bytes for move in moves))}"
    if pace:
        slowest = max(sum(move.bytes for move in moves if move.target == target) for target in targets)
        told += f", about {format_transfer_time(slowest, pace)}"
    return told


# Remarks for the operator about effects other than data movement, and about operations that change nothing.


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
    yield f"nothing to undo: {name} is neither drained nor leaving"
    if name in situation.map.removed.values():
        yield "another node of this name has been removed for ever"


def _of_replicas(layout: Layout) -> Iterator[str]:
    replicas = layout.settings.replicas
    nodes = len({node.name for node in layout.nodes.values() if layout.states[node.id] is not NodeState.LEAVING})
    if replicas == 1:
        yield "then a partition is unavailable while its node is down, and is lost if its disk fails"
    elif nodes < replicas:
        yield f"there are nodes for {odd(nodes)} only: start {replicas - nodes} more"
