"""Where replicas should be, and where clients find them: the places that partition 0's log has named.

Intent is the newest place of a partition; what its group has made of it is told by `PlacementConverged`, and only
then do clients hear of it. Without a place the founding's placement holds. A replica's ID belongs to one log on one
disk: a node keeps the one it has for as long as its data may be there, and gets a new one, never used before, when it
comes anew.
"""

from collections.abc import Mapping
from dataclasses import dataclass

from rewind_cluster.control_records import PlacementChange, PlacementConverged
from rewind_cluster.raft.messages import ReplicaId

IDS_PER_RECORD = 1 << 32  # far above the replica IDs of foundings and learners, and room for any number of places


@dataclass(frozen=True, slots=True)
class Placement:
    """A partition's replicas by node ID, in the order in which they should lead.

    `index` is that of the record that named them, 0 for the founding.
    """

    index: int
    replicas: Mapping[str, ReplicaId]

    @property
    def nodes(self) -> tuple[str, ...]:
        """The nodes' IDs, who should lead first."""
        return tuple(self.replicas)


class PartitionPlacement:
    """What is known of one partition's placement."""

    def __init__(self, founded: Placement) -> None:
        self.intended = founded
        self.settled = founded
        self.by_hand = False
        self._ids = dict(founded.replicas)  # of all nodes that may have data of the partition
        self._former: set[tuple[str, ReplicaId]] = set()  # of nodes that begin anew, until they have

    @property
    def moving(self) -> bool:
        """Whether the group is still on its way to its newest place."""
        return self.settled.index != self.intended.index

    def may_be_on(self, node: str) -> bool:
        """Return whether a node may have data of the partition that is still needed."""
        return node in self._ids

    def needs(self, node: str, replica: ReplicaId) -> bool:
        """Return whether the data of a node's replica is still needed: not once the group has settled without it."""
        return self._ids.get(node) == replica or (node, replica) in self._former

    def place(self, index: int, change: PlacementChange) -> None:
        """Take in a newer place."""
        self._former.update((node, self._ids[node]) for node in change.anew if node in self._ids)
        replicas: dict[str, ReplicaId] = {}
        for rank, node in enumerate(change.nodes):
            known = None if node in change.anew else self._ids.get(node)
            replicas[node] = ReplicaId(IDS_PER_RECORD * index + rank) if known is None else known
        self._ids.update(replicas)
        self.intended = Placement(index, replicas)
        self.by_hand = change.by_hand

    def settle(self, change: PlacementConverged) -> None:
        """Take in that the group is where it should be; that counts for the newest place only."""
        if change.place == self.intended.index:
            self.settled = self.intended
            self._ids = dict(self.settled.replicas)
            self._former.clear()
