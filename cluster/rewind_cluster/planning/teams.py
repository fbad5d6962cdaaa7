"""Teams: new nodes that take whole partitions together, so that each of them has few peers.

A node's partitions then share messages and syncs, and fewer combinations of failures lose data (Cidon and others,
"Copysets", 2013). Teams only decide which of the moves that are due come first. No replica moves for their sake.
"""

from collections import Counter
from collections.abc import Iterator, Sequence
from itertools import chain, takewhile

from rewind_cluster.planning.layout import Layout


class Teams:
    """The teams among the `active` nodes, which are given in the order in which they joined.

    A team has as many nodes as a partition has replicas. If together they hold at most one node's share of the
    partitions, the team *claims* those, and each of its nodes is to get them all.
    """

    def __init__(self, layout: Layout, active: Sequence[str]) -> None:
        self.of: dict[str, frozenset[str]] = {}
        self._claims: dict[str, list[int]] = {}
        owners: dict[int, frozenset[str]] = {}
        rest, most = list(reversed(active)), layout.even_share()
        while rest:
            team = frozenset(layout.domains.most_spread(rest, layout.settings.replicas))
            rest = [node for node in rest if node not in team]
            self.of |= dict.fromkeys(team, team)
            held = {partition for node in team for partition in layout.hosted[node]}
            if len(team) == layout.settings.replicas and len(held) <= most:
                self._claims |= dict.fromkeys(team, sorted(held - owners.keys()))
                owners = dict.fromkeys(held, team) | owners
        # All further numbers are those after the claims have been met.
        goals = layout.placements | owners
        self._counts = Counter(chain.from_iterable(goals.values()))
        self.share = sum(self._counts[node] for node in active) // len(active)
        self._lowest = min(self._counts[node] for node in active)
        self._loads = {partition: min(self._counts[node] for node in nodes) for partition, nodes in goals.items()}
        self._fullest_first = sorted(goals, key=lambda partition: -self._loads[partition])

    def wanted_by(self, node: str) -> Iterator[int]:
        """Yield the partitions that a node's team claims and then, if it needs more, those that others can spare."""
        if node in self._claims:
            yield from self._claims[node]
            count = self._counts[node]
            if count < self.share or count == self._lowest:
                kept = max(self.share, count + 1)
                yield from takewhile(lambda partition: self._loads[partition] > kept, self._fullest_first)
