"""The forecast of an operation's effects, as text for people and as data for programs.

It applies an operator's changes to a `Layout`, runs the planner to completion on it, and compares before and after.
"""

from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from rewind_cluster.bootstrap import odd
from rewind_cluster.control_records import Change, NodeState, PlacementChange, SettingChange, StateChange
from rewind_cluster.planning.balancing import nodes_short_of_space
from rewind_cluster.planning.layout import Layout, Situation
from rewind_cluster.planning.obstacles import obstacles_of
from rewind_cluster.planning.planner import plan
from rewind_cluster.raft.quorum import majority
from rewind_cluster.util.formatting import format_bytes, format_transfer_time, listed, partition_list


class ReplicaCopy(NamedTuple):
    """A new replica that node `target` will get, and the bytes to be copied."""

    partition: int
    target: str
    bytes: int


class Forecast:
    """The effects of an operator's changes, assuming that nothing else happens."""

    def __init__(self, situation: Situation, changes: Sequence[Change]) -> None:
        self._before = Layout(situation)
        self._is_about_placement = not changes or any(map(_is_about_placement, changes))
        # A rebalance that is already running is switched off here, so that its moves are not attributed to the changes.
        balance = SettingChange("balance", "yes" if any(map(begins_balancing, changes)) else "no")
        self._after = Layout(situation, [*changes, balance])
        self._affected = _affected(self._before, self._after, changes)
        self._steps = plan(self._after)

    def advance(self) -> bool:
        """Plan one more step, and return False if there was none left. A node plans one step per loop iteration."""
        return next(self._steps, None) is not None

    @property
    def moves(self) -> list[ReplicaCopy]:
        """The replicas that nodes will get, including those in progress. Partitions without a majority are left out."""
        return [
            ReplicaCopy(partition, self._after.nodes[node].name, self._after.situation.sizes.get(partition, 0))
            for partition in self._affected
            if partition not in self._after.without_majority
            for node in self._after.placements[partition]
            if node not in self._before.converged[partition]
        ]

    @property
    def leaders(self) -> dict[int, str]:
        """The new leaders, by partition, of partitions whose replicas stay where they are."""
        placements = {
            partition: (self._before.placements[partition], self._after.placements[partition])
            for partition in self._affected
        }
        return {
            partition: self._after.nodes[self._after.leader_order(partition)[0]].name
            for partition, (old, new) in placements.items()
            if new[0] != old[0] and set(new) == set(old) and partition not in self._after.without_majority
        }

    @property
    def waits(self) -> dict[int, str]:
        """The reasons, by partition, why partitions that should move cannot."""
        return {
            partition: reason for partition, reason in obstacles_of(self._after).items() if partition in self._affected
        }

    def result(self) -> dict[str, Any]:
        """Return the forecast as data for programs."""
        return {
            "moves": [move._asdict() for move in self.moves],
            "leaders": {str(partition): node for partition, node in self.leaders.items()},
            "waits": {str(partition): reason for partition, reason in self.waits.items()},
        }

    def lines(self) -> list[str]:
        """Return the forecast as text. It promises no duration or replica count while a partition is blocked."""
        waits = self.waits
        lines = [_describe_moves(self.moves, 0 if waits else self._after.situation.copy_rate)] if self.moves else []
        sizes_before, sizes_after = (
            {len(each.placements[partition]) for partition in self._affected} for each in (self._before, self._after)
        )
        if len(sizes_after) == 1 and not waits and (lines or sizes_after != sizes_before):
            (size,) = sizes_after
            verb = "keeps" if sizes_after == sizes_before else "will have"
            lines.append(f"each {verb} {size} replica{'s' if size > 1 else ''}")
        lines += [f"{node} is to lead partition {partition}" for partition, node in self.leaders.items()]
        lines += self._fault_tolerance_warnings()
        by_reason: dict[str, list[int]] = defaultdict(list)
        for partition, reason in sorted(waits.items()):
            by_reason[reason].append(partition)
        lines += [
            f"{partition_list(each)} wait{'s' * (len(each) == 1)}: {reason}" for reason, each in by_reason.items()
        ]
        return lines or (["no data moves"] if self._is_about_placement else [])

    def _fault_tolerance_warnings(self) -> list[str]:
        """Return warnings about partitions that survive the loss of a failure domain now, and will not afterwards."""
        domains = self._after.domains
        exposed: dict[str, list[int]] = defaultdict(list)
        for partition in self._affected:
            old, new = (domains.tolerance(each.placements[partition]) for each in (self._before, self._after))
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


def _affected(before: Layout, after: Layout, changes: Sequence[Change]) -> list[int]:
    """Return the partitions that the changes affect, so that the obstacles of others are not reported."""
    affected: set[int] = set()
    for change in changes:
        match change:
            case _ if begins_balancing(change):
                affected.update(before.placements)
            case StateChange(state=NodeState.LEAVING):
                affected |= before.hosted[change.node]
                affected.update(each for each in before.moving if change.node in before.converged[each])
            case StateChange():
                affected |= before.hosted[change.node]
            case PlacementChange():
                affected.add(change.partition)
            case SettingChange(name="replicas" | "spread"):
                affected.update(before.placements)
            case SettingChange(name="replace-after"):
                affected.update(*(before.hosted[node] for node in after.nodes_to_replace() - before.nodes_to_replace()))
    return sorted(affected)


def _describe_moves(moves: list[ReplicaCopy], copy_rate: int) -> str:
    partitions = {move.partition for move in moves}
    targets = Counter(move.target for move in moves)
    if len(partitions) == 1:
        what = f"partition {moves[0].partition} goes to {listed(sorted(targets))}"
    else:
        shares = [f"{node} ({count})" for node, count in sorted(targets.items())]
        what = f"{len(partitions)} partitions go to {listed(shares)}"
    text = f"{what}: {format_bytes(sum(move.bytes for move in moves))}"
    if copy_rate:
        slowest = max(sum(move.bytes for move in moves if move.target == target) for target in targets)
        text += f", about {format_transfer_time(slowest, copy_rate)}"
    return text


# Remarks for the operator about effects other than data movement, and about operations that change nothing.


def remarks_on(verb: str, arguments: Mapping[str, str], changes: Sequence[Change], situation: Situation) -> list[str]:
    """Return the remarks on an operation, given the changes that `changes_for` has derived from it."""
    if not changes and verb == "partition move":
        return [f"partition {arguments['partition']} is assigned to {arguments['target']} already"]
    if not changes:
        return list(_no_op_remarks(verb, arguments["node"], situation))
    after = Layout(situation, changes)
    remarks = [f"the setting {arguments['name']} will be {arguments['value']!r}"] if verb == "set" else []
    drained: list[str] = []
    for change in changes:
        match change:
            case StateChange(state=NodeState.DRAINED):
                remarks.append(f"node {after.nodes[change.node].name} will lead nothing, and get nothing new")
                drained.append(change.node)
            case SettingChange(name="replicas"):
                remarks += _replication_remarks(after)
            case SettingChange(name="spread"):
                remarks.append("replicas stay where they are; to spread them by these labels: rewind balance")
    remarks += _stop_warnings(after, drained)
    if any(map(begins_balancing, changes)):
        remarks += _balancing_remarks(after)
    return remarks


def _stop_warnings(layout: Layout, drained: Sequence[str]) -> Iterator[str]:
    """Yield a warning if stopping the drained nodes together would leave partitions without a majority."""
    running = [node for node in drained if layout.is_connected(node)]
    dependent = [
        partition
        for partition in sorted({partition for node in running for partition in layout.hosted[node]})
        if sum(other not in running and layout.is_connected(other) for other in layout.placements[partition])
        < majority(len(layout.placements[partition]))
    ]
    if dependent:
        names = listed([layout.nodes[node].name for node in running])
        yield f"do not stop {names} yet: {partition_list(dependent)} would have no majority"


def _balancing_remarks(layout: Layout) -> Iterator[str]:
    active = [node for node, state in layout.states.items() if state is NodeState.ACTIVE]
    if absent := [layout.nodes[node].name for node in active if not layout.is_connected(node)]:
        yield f"balancing does not end until {listed(absent)} can take part, or is removed"
    elif short := [layout.nodes[node].name for node in nodes_short_of_space(layout)]:
        yield f"balancing does not end until there is more free disk space on {listed(short)}"


def _no_op_remarks(verb: str, name: str, situation: Situation) -> Iterator[str]:
    if verb in ("node remove", "node replace"):
        yield f"nothing is left to do: {name} has been removed"
        return
    yield f"nothing to undo: {name} is neither drained nor leaving"
    if name in situation.map.removed.values():
        yield "another node of this name has been removed for ever"


def _replication_remarks(layout: Layout) -> Iterator[str]:
    replicas = layout.settings.replicas
    nodes = len({node.name for node in layout.nodes.values() if layout.states[node.id] is not NodeState.LEAVING})
    if replicas == 1:
        yield "then a partition is unavailable while its node is down, and is lost if its disk fails"
    elif nodes < replicas:
        yield f"there are nodes for {odd(nodes)} only: start {replicas - nodes} more"
