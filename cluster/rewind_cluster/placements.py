"""Replica placement: where partition 0's log assigns each partition's replicas, and where clients find them.

The newest placement of a partition is the *intended* one. It has *converged* once a `PlacementConverged` record says
that the Raft group has reached it, and only then do clients learn of it. Until the first change, the bootstrap
placement applies.

A replica ID belongs to one log on one disk: a node keeps its replica ID as long as its data may exist, and gets a new
one when its replica is recreated.
"""

from collections.abc import Mapping
from dataclasses import dataclass

from rewind_cluster.control_records import PlacementChange, PlacementConverged
from rewind_cluster.raft.messages import ReplicaId

# A new replica's ID is the log index of its placement record times this, plus its node's position in that record. So
# no ID is used twice, and all are far above those that the bootstrap and partition 0's learners get.
IDS_PER_RECORD = 1 << 32


@dataclass(frozen=True, slots=True)
class Placement:
    """A partition's replicas by node ID, in order of leader preference.

    `index` is that of the record that assigned them, 0 for the bootstrap placement.
    """

    index: int
    replicas: Mapping[str, ReplicaId]

    @property
    def nodes(self) -> tuple[str, ...]:
        """The node IDs, the preferred leader first."""
        return tuple(self.replicas)


class PartitionPlacement:
    """One partition's intended placement, and the last one that has converged (`converged`)."""

    def __init__(self, initial: Placement) -> None:
        self.intended = initial
        self.converged = initial
        self.pinned = False
        self._ids = dict(initial.replicas)  # The replica ID of each node that may have data of the partition.
        # Replicas that are being recreated, kept until the placement converges.
        self._being_recreated: set[tuple[str, ReplicaId]] = set()

    @property
    def moving(self) -> bool:
        """Whether the newest placement has not converged yet."""
        return self.converged.index != self.intended.index

    def may_be_on(self, node: str) -> bool:
        """Return whether a node may have data of the partition that is still needed."""
        return node in self._ids

    def needs(self, node: str, replica: ReplicaId) -> bool:
        """Return whether a node's replica is still needed, which is until the group has converged without it."""
        return self._ids.get(node) == replica or (node, replica) in self._being_recreated

    def assign(self, index: int, change: PlacementChange) -> None:
        """Apply a new placement."""
        self._being_recreated.update((node, self._ids[node]) for node in change.recreated if node in self._ids)
        replicas: dict[str, ReplicaId] = {}
        for rank, node in enumerate(change.nodes):
            known = None if node in change.recreated else self._ids.get(node)
            replicas[node] = ReplicaId(IDS_PER_RECORD * index + rank) if known is None else known
        self._ids.update(replicas)
        self.intended = Placement(index, replicas)
        self.pinned = change.pinned

    def mark_converged(self, change: PlacementConverged) -> None:
        """Record that a placement has converged; ignored unless it is the newest."""
        if change.placement_index == self.intended.index:
            self.converged = self.intended
            self._ids = dict(self.converged.replicas)
            self._being_recreated.clear()
