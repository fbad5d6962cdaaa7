"""What an operation will do, told before it begins: lines for people, and the same for programs."""

from collections import Counter, defaultdict
from collections.abc import Sequence
from typing import Any, NamedTuple

from rewind_cluster.control_records import Change, NodeState, Place, SettingChange, StateChange
from rewind_cluster.planning.layout import Layout, Situation
from rewind_cluster.planning.obstacles import listed, obstacles_of, partition_list, shown_bytes
from rewind_cluster.planning.planner import plan

MINUTE = 60


class Move(NamedTuple):
    """A copy of a partition that a node will get."""

    partition: int
    target: str
    bytes: int


class Forecast:
    """What will follow from changes that an operator asks for, if nothing else happens."""

    def __init__(self, situation: Situation, changes: Sequence[Change]) -> None:
        self._before = Layout(situation)
        self._is_about_placement = not changes or any(map(_is_about_placement, changes))
        balance = SettingChange("balance", "yes" if any(map(begins_balancing, changes)) else "no")
        self._after = Layout(situation, [*changes, balance])
        self._concerned = _concerned(self._before, self._after, changes)
        self._steps = plan(self._after)

    def advance(self) -> bool:
        """Look one step further, and return whether that is not the end: a node takes a step a turn."""
        return next(self._steps, None) is not None

    @property
    def moves(self) -> list[Move]:
        """The copies that nodes will get, including those in progress; none of a partition without a majority."""
        return [
            Move(partition, self._after.nodes[node].name, self._after.situation.sizes.get(partition, 0))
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
        """Why partitions cannot move that should."""
        return {partition: why for partition, why in obstacles_of(self._after).items() if partition in self._concerned}

    def result(self) -> dict[str, Any]:
        """Return all for programs."""
        return {
            "moves": [move._asdict() for move in self.moves],
            "leaders": {str(partition): node for partition, node in self.leaders.items()},
            "waits": {str(partition): why for partition, why in self.waits.items()},
        }

    def lines(self) -> list[str]:
        """Return all for people. Neither a time nor a number of replicas is promised while a partition waits."""
        waits = self.waits
        lines = [_told_moves(self.moves, 0 if waits else self._after.situation.pace)] if self.moves else []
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
    """Return whether a change asks for balance: by itself, or because a node takes replicas again."""
    is_back = isinstance(change, StateChange) and change.state is NodeState.ACTIVE
    return is_back or change == SettingChange("balance", "yes")


def _is_about_placement(change: Change) -> bool:
    return not isinstance(change, SettingChange) or change.name in ("replicas", "spread") or begins_balancing(change)


def _concerned(before: Layout, after: Layout, changes: Sequence[Change]) -> list[int]:
    """Return the partitions that changes are about: what others wait for is not told again."""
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
            case Place():
                concerned.add(change.partition)
            case SettingChange(name="replicas" | "spread"):
                concerned.update(before.places)
            case SettingChange(name="replace-after"):
                concerned.update(*(before.held[node] for node in after.given_up() - before.given_up()))
    return sorted(concerned)


def _told_moves(moves: list[Move], pace: int) -> str:
    partitions = {move.partition for move in moves}
    targets = Counter(move.target for move in moves)
    if len(partitions) == 1:
        what = f"partition {moves[0].partition} goes to {listed(sorted(targets))}"
    else:
        shares = [f"{node} ({count})" for node, count in sorted(targets.items())]
        what = f"{len(partitions)} partitions go to {listed(shares)}"
    told = f"{what}: {shown_bytes(sum(move.bytes for move in moves))}"
    if pace:
        slowest = max(sum(move.bytes for move in moves if move.target == target) for target in targets)
        told += f", about {-(-slowest // (pace * MINUTE)) or 1} min"
    return told
