"""What the controller changes next so that each partition has its replicas, where they are safe and evenly spread.

First come partitions that miss a replica, then nodes that leave, then the number of replicas, then an even spread.
All is computed from intent and from who is silent, with no plan in memory: another controller goes on where one has
stopped.

Balancing is an event that ends. When no move is left (see `balancing`), leads are dealt out and the event is over.
"""

from collections.abc import Iterator

from rewind_cluster import feature_levels
from rewind_cluster.control_records import Change, NodeState, PlacementChange, SettingChange, StateChange
from rewind_cluster.planning.balancing import better_moves, lacking_room, next_hand_overs
from rewind_cluster.planning.layout import Layout, Situation


def next_changes(situation: Situation) -> list[Change]:
    """Return the changes that are due next and that the limits allow, all for one entry; none where there are none.

    To be asked when the map or the situation has changed, once a second at most.
    """
    if situation.map.level < feature_levels.PLACES:
        return []
    return _Planner(Layout(situation)).next()


def plan(layout: Layout) -> Iterator[PlacementChange]:
    """Yield all places that would follow if nothing else happened, each taken in before the next is looked for.

    Each step may take some milliseconds where there are a thousand partitions: a node takes one a turn.
    """
    layout.finish()
    planner = _Planner(layout)
    while changes := planner.next():
        for change in changes:
            layout.take(change)
            if isinstance(change, PlacementChange):
                yield change


class _Planner:
    """The rules, each of which returns changes, or none: then `_waits` says whether some are due and must wait."""

    def __init__(self, layout: Layout) -> None:
        self._layout = layout
        self._waits = False

    def next(self) -> list[Change]:
        """Return what is due first."""
        self._waits = False
        of_nodes = (self._succeed, self._part_namesakes, self._remove)
        for rule in (*of_nodes, self._shrink, self._repair, self._vacate, self._grow, self._balance):
            changes = rule()
            if changes or self._waits:
                return changes
        return []

    # Nodes.

    def _succeed(self) -> list[Change]:
        """Let a node take the places of a silent one of its name: it has a new disk, or its old one again."""
        layout = self._layout
        for old in layout.situation.silent_us:
            if layout.states.get(old) not in (NodeState.ACTIVE, NodeState.DRAINED):
                continue
            for new, node in layout.nodes.items():
                if (
                    node.name == layout.nodes[old].name
                    and layout.states[new] is NodeState.ACTIVE
                    and layout.answers(new)
                ):
                    return [StateChange(old, NodeState.LEAVING, new)]
        return []

    def _part_namesakes(self) -> list[Change]:
        """Send away a node that came under the name of a silent one, if that was back before it was succeeded."""
        layout = self._layout
        holders: dict[str, str] = {}
        for node in layout.nodes.values():  # in the order in which they came
            if layout.states[node.id] in (NodeState.ACTIVE, NodeState.DRAINED) and layout.is_connected(node.id):
                holder = holders.setdefault(node.name, node.id)
                if holder != node.id:
                    return [StateChange(node.id, NodeState.LEAVING, holder)]
        return []

    def _remove(self) -> list[Change]:
        """Let go for ever of a node that leaves and has nothing left."""
        layout, situation = self._layout, self._layout.situation
        for node, state in layout.states.items():
            if state is NodeState.LEAVING and node not in situation.control and situation.map.is_empty(node):
                return [StateChange(node, NodeState.REMOVED)]
        return []

    # Partitions that lack replicas, or have them where they should not stay.

    def _repair(self) -> list[Change]:
        """Replace replicas that are lost: with their vote, or with their node."""
        layout = self._layout
        gone, full = layout.given_up(), layout.situation.full
        for partition, node in sorted(layout.lost):
            if node in layout.places[partition] and layout.answers(node):
                if not layout.is_busy(node, partition):
                    return [PlacementChange(partition, layout.places[partition], (node,), partition in layout.fixed)]
                self._waits = True
        due = {(partition, node) for node in gone for partition in layout.held[node]}
        due |= {(partition, node) for partition, comers in layout.comers.items() for node in comers if node in full}
        for partition, node in sorted(due, key=lambda each: (layout.answering(each[0]), each)):
            by_itself = layout.states[node] is not NodeState.LEAVING
            if changes := self._replace(partition, node, same_domains=by_itself):
                if node in gone and by_itself and not layout.settings.balance:
                    changes.append(SettingChange("balance", "yes"))  # a node has gone, though nobody said so
                return changes
        return []

    def _vacate(self) -> list[Change]:
        """Place elsewhere what is on a node that leaves."""
        layout = self._layout
        free = layout.free_nodes()
        for node, state in layout.states.items():
            if state is NodeState.LEAVING and layout.held[node]:
                if not free:
                    self._waits = True
                    break
                for partition in sorted(layout.held[node] - layout.moving):
                    if changes := self._replace(partition, node):
                        return changes
        return []

    def _replace(self, partition: int, node: str, *, same_domains: bool = False) -> list[Change]:
        layout = self._layout
        nodes = layout.places[partition]
        others = [other for other in nodes if other != node]
        targets = layout.targets(partition, node, same_domains=same_domains)
        target = self._best(partition, others, targets)
        if target is None:
            return []
        order = [target if other == node else other for other in nodes]
        if node == nodes[0] and target != layout.successors[node]:
            order = self._led_evenly(order)
        return [PlacementChange(partition, tuple(order), by_hand=partition in layout.fixed)]

    def _best(self, partition: int, others: list[str], targets: list[str], copies: int = 1) -> str | None:
        """Return the best of the nodes that can take a replica, None where there is none or all must wait."""
        layout = self._layout
        enough = layout.even_share()  # who has as much is worse than who is busy: it would have to give it away again

        def worth(target: str) -> tuple[object, ...]:
            count = len(layout.held[target])
            busy = layout.is_busy(target, partition, copies)
            return layout.domains.shared(target, others), count >= enough, busy, count, target

        best = min(targets, key=worth, default=None)
        if best is not None and layout.is_busy(best, partition, copies):
            self._waits = True
            return None
        return best

    def _led_evenly(self, nodes: list[str]) -> list[str]:
        """Return an order in which the node leads that leads the fewest."""
        layout = self._layout
        first = min(nodes, key=lambda node: (layout.states[node] is not NodeState.ACTIVE, layout.leads[node]))
        return [first, *(node for node in nodes if node != first)]

    # The number of replicas.

    def _shrink(self) -> list[Change]:
        """Take replicas from a partition that has more than it should."""
        layout = self._layout
        for partition, nodes in layout.places.items():
            if len(nodes) > layout.settings.replicas and partition not in layout.moving:
                left = list(nodes)
                while len(left) > layout.settings.replicas:
                    left.remove(max(left, key=lambda node: self._dispensable(node, left)))
                order = left if left[0] == nodes[0] else self._led_evenly(left)
                return [PlacementChange(partition, tuple(order), by_hand=partition in layout.fixed)]
        return []

    def _dispensable(self, node: str, nodes: list[str]) -> tuple[object, ...]:
        layout = self._layout
        shared = layout.domains.shared(node, (other for other in nodes if other != node))
        leaves = layout.states[node] is NodeState.LEAVING
        return leaves, not layout.answers(node), shared, len(layout.held[node]), node

    def _grow(self) -> list[Change]:
        """Give a partition more replicas, two at once: an even number survives no more failures than one less."""
        layout = self._layout
        for partition, nodes in layout.places.items():
            if len(nodes) >= layout.settings.replicas or partition in layout.moving:
                continue
            missing = 2 if len(nodes) % 2 else 1
            targets = [target for target in layout.states if layout.takes(target, partition)]
            if len(targets) < missing:
                continue
            grown = list(nodes)
            while len(grown) < len(nodes) + missing:
                target = self._best(partition, grown, targets, missing)
                if target is None:
                    break
                grown.append(target)
                targets.remove(target)
            else:
                by_hand = partition in layout.fixed
                return [
                    PlacementChange(partition, tuple(grown if by_hand else self._led_evenly(grown)), by_hand=by_hand)
                ]
        return []

    # Balance.

    def _balance(self) -> list[Change]:
        layout, situation = self._layout, self._layout.situation
        if not layout.settings.balance:
            return []
        for partition, node, target in better_moves(layout, layout.free_nodes()):
            if layout.takes(target, partition):
                return [
                    PlacementChange(
                        partition, tuple(target if each == node else each for each in layout.places[partition])
                    )
                ]
        if layout.moving:
            return []  # more may be possible when that is done
        active = [node for node, state in layout.states.items() if state is NodeState.ACTIVE]
        led = {partition: nodes for partition, nodes in layout.places.items() if partition not in layout.fixed}
        if hand_overs := next_hand_overs(led, active):
            return [
                PlacementChange(partition, (first, *(node for node in layout.places[partition] if node != first)))
                for partition, first in hand_overs.items()
            ]
        if all(layout.is_connected(node) and node in situation.room for node in active) and not lacking_room(layout):
            return [SettingChange("balance", "no")]
        return []  # who is silent, new or full may take something yet
