"""The controller's planner: the next changes that give each partition its replicas, safely and evenly spread.

In order of priority: partitions that have lost a replica, nodes being decommissioned, the replication factor, and
rebalancing. Everything is computed from the map and from which nodes are unresponsive. No plan is kept in memory, so a
new controller continues where the last one stopped.

A rebalance is finite. When no move is left (see `balancing`), leaders are evened out and it ends.
"""

from collections.abc import Iterator

from rewind_cluster import feature_levels
from rewind_cluster.control_records import Change, NodeState, PlacementChange, SettingChange, StateChange
from rewind_cluster.planning.balancing import better_moves, lacking_room, next_leader_transfers
from rewind_cluster.planning.layout import Layout, Situation


def next_changes(situation: Situation) -> list[Change]:
    """Return the changes that are due next and that the limits allow, all for one entry; none where there are none.

    Call it when the map or the situation has changed, at most once a second.
    """
    if situation.map.level < feature_levels.PLACES:
        return []
    return _Planner(Layout(situation)).next()


def plan(layout: Layout) -> Iterator[PlacementChange]:
    """Yield all placement changes that would follow if nothing else happened, applying each to `layout`.

    With a thousand partitions a step can take milliseconds, so a node takes one per loop iteration.
    """
    layout.finish()
    planner = _Planner(layout)
    while changes := planner.next():
        for change in changes:
            layout.take(change)
            if isinstance(change, PlacementChange):
                yield change


class _Planner:
    """The planning rules. If a rule returns no changes, `_waits` says whether some are due but must wait."""

    def __init__(self, layout: Layout) -> None:
        self._layout = layout
        self._waits = False

    def next(self) -> list[Change]:
        """Return the changes with the highest priority."""
        self._waits = False
        of_nodes = (self._succeed, self._remove_duplicate_names, self._remove)
        for rule in (*of_nodes, self._shrink, self._repair, self._vacate, self._grow, self._balance):
            changes = rule()
            if changes or self._waits:
                return changes
        return []

    # Nodes.

    def _succeed(self) -> list[Change]:
        """Replace an unresponsive node with one of the same name, which has a new disk or its old one again."""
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

    def _remove_duplicate_names(self) -> list[Change]:
        """Decommission a node that took an unresponsive one's name, if that returned before it was replaced."""
        layout = self._layout
        holders: dict[str, str] = {}
        for node in layout.nodes.values():  # in the order in which they came
            if layout.states[node.id] in (NodeState.ACTIVE, NodeState.DRAINED) and layout.is_connected(node.id):
                holder = holders.setdefault(node.name, node.id)
                if holder != node.id:
                    return [StateChange(node.id, NodeState.LEAVING, holder)]
        return []

    def _remove(self) -> list[Change]:
        """Permanently remove a leaving node that holds no more replicas."""
        layout, situation = self._layout, self._layout.situation
        for node, state in layout.states.items():
            if state is NodeState.LEAVING and node not in situation.control and situation.map.is_empty(node):
                return [StateChange(node, NodeState.REMOVED)]
        return []

    # Partitions that lack replicas, or have them where they should not stay.

    def _repair(self) -> list[Change]:
        """Replace replicas that can never vote again, or whose node is lost."""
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
                    changes.append(SettingChange("balance", "yes"))  # a node is gone, though no operator removed it
                return changes
        return []

    def _vacate(self) -> list[Change]:
        """Move replicas off nodes that are being decommissioned."""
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
        enough = layout.even_share()  # a node at its share ranks below a busy one: the replica would move again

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
        """Return the nodes with the one that leads the fewest partitions first."""
        layout = self._layout
        first = min(nodes, key=lambda node: (layout.states[node] is not NodeState.ACTIVE, layout.leads[node]))
        return [first, *(node for node in nodes if node != first)]

    # The number of replicas.

    def _shrink(self) -> list[Change]:
        """Remove replicas from a partition that has more than the replication factor."""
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
        if transfers := next_leader_transfers(led, active):
            return [
                PlacementChange(partition, (first, *(node for node in layout.places[partition] if node != first)))
                for partition, first in transfers.items()
            ]
        if all(layout.is_connected(node) and node in situation.room for node in active) and not lacking_room(layout):
            return [SettingChange("balance", "no")]
        return []  # an unresponsive, new or full node may still take replicas later
