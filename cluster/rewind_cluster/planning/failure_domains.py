"""Failure domains: the zones, racks and hosts that nodes' labels name.

The setting `spread` lists the labels that define domains, outermost first. Two nodes share a domain if they have equal
values for its label and all earlier ones. A node without a label shares no domain of that kind, because its location is
unknown. The exception is `host`: nodes that advertise one host are on one machine, whether or not they have that label.
No label is stored for them, so neither an upgrade nor a new address starts a rebalance.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence

Domain = tuple[str | None, ...]  # The values of all outer labels, and then that of its own.
Sharing = tuple[int, ...]  # For each label, outermost first, how many other nodes share the domain. Smaller is better.


class FailureDomains:
    """The failure domains of all nodes."""

    def __init__(self, spread: Sequence[str], labels: Mapping[str, Mapping[str, str]]) -> None:
        used = [label for label in spread if any(label in each for each in labels.values())]
        self.labels = tuple(used)
        # For each node and label: its domain, named by the values of that label and all outer ones, or None.
        self._paths = {
            node: [
                tuple(each.get(outer) for outer in used[: depth + 1]) if label in each else None
                for depth, label in enumerate(used)
            ]
            for node, each in labels.items()
        }
        self._shared: dict[tuple[str, ...], Sharing] = {}  # This caches the results of `shared`.

    def of_label(self, label: str) -> dict[str, Domain]:
        """Return the domain of each node that has a label. While an outer label is partial, only its own counts."""
        depth, start = self.labels.index(label), -1 if self.partial_outer_label(label) else 0
        return {node: domain[start:] for node, path in self._paths.items() if (domain := path[depth])}

    def partial_outer_label(self, label: str) -> str:
        """Return an outer label that some nodes lack, or "". Replicas then cannot be spread reliably by this one."""
        outer = enumerate(self.labels[: self.labels.index(label)])
        return next((name for depth, name in outer if not all(path[depth] for path in self._paths.values())), "")

    def shared(self, node: str, others: Iterable[str]) -> Sharing:
        """Return how many of the others share each domain with a node."""
        own = self._paths[node]
        if not own:
            return ()
        key = (node, *others)
        if key not in self._shared:
            paths = [self._paths[other] for other in key[1:]]
            self._shared[key] = tuple(
                sum(path[depth] == domain for path in paths) if domain else 0 for depth, domain in enumerate(own)
            )
        return self._shared[key]

    def most_spread(self, nodes: Sequence[str], count: int) -> list[str]:
        """Return `count` of these nodes that share the fewest domains; among equals the earlier ones, in order."""
        chosen: list[str] = []
        for _ in range(min(count, len(nodes))):
            rest = (node for node in nodes if node not in chosen)
            chosen.append(min(rest, key=lambda node: self.shared(node, chosen)))
        return chosen

    def tolerance(self, voters: Collection[str]) -> tuple[bool, ...]:
        """Return, by label, whether these voters keep a majority when any one such domain fails; larger is better."""
        sharings = [self.shared(node, voters) for node in voters]
        return tuple(2 * max(counts) < len(voters) for counts in zip(*sharings, strict=True))
