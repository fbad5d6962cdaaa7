"""Rebalancing: the moves that spread replicas and leaders more evenly, and the nodes that it waits for.

Each move lowers a score: first the failure domains that replicas share, then the sum of squared replica counts by node.
"""

from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import NamedTuple

from rewind_cluster.control_records import NodeState
from rewind_cluster.planning.layout import Layout


class Move(NamedTuple):
    """A partition's replica goes from one node to another."""

    partition: int
    node: str
    target: str


def better_moves(layout: Layout, targets: Collection[str]) -> Iterator[Move]:
    """Yield the moves to these nodes that lower the score, the best first, whether there is room for them or not."""
    if targets:
        movable = {partition for partition in layout.places if _is_movable(layout, partition)}
        yield from _separations(layout, movable, targets)
        yield from _levellings(layout, movable, targets)


def lacking_room(layout: Layout) -> list[str]:
    """Return the nodes that are full, or have too little room for a replica that they should get.

    The two are checked separately, because a node reports being full and its free space at different times.
    """
    room = layout.situation.room
    active = [node for node, state in layout.states.items() if state is NodeState.ACTIVE]
    largest = max(map(layout.needed, layout.places))
    moves = better_moves(layout, [node for node in active if 0 < room.get(node, 0) < largest])
    short = {move.target for move in moves if room[move.target] < layout.needed(move.partition)}
    return [node for node in active if node in short or node in layout.situation.full or room.get(node) == 0]


def _is_movable(layout: Layout, partition: int) -> bool:
    return (
        partition not in layout.moving
        and partition not in layout.fixed
        and layout.may_send(partition)
        and layout.answering(partition) == len(layout.places[partition])
    )


def _separations(layout: Layout, movable: set[int], targets: Collection[str]) -> Iterator[Move]:
    """Yield moves after which replicas share fewer domains."""
    for partition in sorted(movable):
        nodes = layout.places[partition]
        for node in nodes:
            others = [other for other in nodes if other != node]
            shared = layout.domains.shared(node, others)
            if not any(shared) or layout.states[node] is not NodeState.ACTIVE:
                continue
            ranks = [(layout.domains.shared(target, others), len(layout.held[target]), target) for target in targets]
            for shares, _, target in sorted(ranks):
                if shares < shared and target not in nodes:
                    yield Move(partition, node, target)


def _levellings(layout: Layout, movable: set[int], targets: Collection[str]) -> Iterator[Move]:
    """Yield moves from nodes with many replicas to those with few, after which no more domains are shared."""
    counts = {node: len(layout.held[node]) for node, state in layout.states.items() if state is NodeState.ACTIVE}
    targets = sorted(targets, key=lambda node: (counts[node], node))
    for node in sorted(counts, key=lambda node: (-counts[node], node)):
        for target in targets:
            if counts[target] > counts[node] - 2:
                break
            for partition in sorted((layout.held[node] & movable) - layout.held[target]):
                others = [other for other in layout.places[partition] if other != node]
                if layout.domains.shared(target, others) <= layout.domains.shared(node, others):
                    yield Move(partition, node, target)


# Leader balancing: each node should lead the same number of partitions.
#
# This is a matching of partitions with nodes. It is optimal when no chain of leadership transfers, each between two
# replicas of a partition, leads from one node to another that leads two fewer (Harvey and others, "Semi-matchings for
# bipartite graphs and load balancing", 2006).


def next_leader_transfers(places: Mapping[int, Sequence[str]], able: Collection[str]) -> dict[int, str]:
    """Return the shortest chain of transfers that evens out leaders, as new leaders by partition; empty if none.

    `places`: each partition's candidates, the current leader first. `able`: the nodes that may gain or lose
    leaderships.
    """
    leads = Counter(dict.fromkeys(able, 0))
    led: dict[str, list[int]] = {node: [] for node in able}
    for partition, nodes in places.items():
        if nodes[0] in led:
            leads[nodes[0]] += 1
            led[nodes[0]].append(partition)
    for first in sorted(able, key=lambda node: (-leads[node], node)):
        if leads[first] < min(leads.values()) + 2:
            break
        if chain := _chain(first, places, led, leads):
            return chain
    return {}


def _chain(
    first: str, places: Mapping[int, Sequence[str]], led: Mapping[str, Sequence[int]], leads: Mapping[str, int]
) -> dict[int, str]:
    """Return the shortest chain from a node to one that leads two fewer."""
    came: dict[str, tuple[str, int]] = {}  # the node before, and the partition that it hands over
    reached = [first]
    for node in reached:
        if leads[node] <= leads[first] - 2:
            chain: dict[int, str] = {}
            while node != first:
                before, partition = came[node]
                chain[partition] = node
                node = before  # noqa: PLW2901 - the search is over: this goes back the way it came
            return chain
        for partition in led[node]:
            for other in places[partition]:
                if other in led and other != first and other not in came:
                    came[other] = node, partition
                    reached.append(other)
    return {}
