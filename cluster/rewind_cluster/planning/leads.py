"""Dealing out who should lead, so that each node leads as many partitions as the next.

This is a matching of partitions with nodes. It is as even as can be when no chain of hand-overs, each between two
replicas of a partition, leads from one node to another that leads two fewer (Harvey and others, "Semi-matchings for
bipartite graphs and load balancing", 2006).
"""

from collections import Counter
from collections.abc import Collection, Mapping, Sequence


def next_hand_overs(places: Mapping[int, Sequence[str]], able: Collection[str]) -> dict[int, str]:
    """Return the shortest chain that makes leads more even, as new leaders by partition, empty where there is none.

    `places`: who may lead each partition, and first who does. `able`: the nodes that may lead more or less.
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
