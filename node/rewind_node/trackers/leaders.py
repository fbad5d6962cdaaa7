"""The leader of each partition, as far as this node knows."""

from typing import TYPE_CHECKING, NamedTuple

from rewind_cluster.client_messages import elsewhere

if TYPE_CHECKING:
    from collections.abc import Callable

    from rewind_cluster.raft.messages import ReplicaId
    from rewind_node.partition.replica import Replica

NOBODY = (0, "")


class Change(NamedTuple):
    """A change of a partition's known term or leader. A leader is a node ID, or "" for none."""

    partition: int
    term: int
    leader: str
    term_before: int
    leader_before: str
    is_another: bool  # whether the leader differs from the last known one


class Leaders:
    """By partition: the newest term that was seen, and the ID of the node that leads in it, or ""."""

    def __init__(self) -> None:
        self.known: dict[int, tuple[int, str]] = {}
        # Term and leading replica, once the above has its node. `record` finds nothing new while these stay the same: a
        # term has one leader, and a replica never moves.
        self.seen: dict[int, tuple[int, ReplicaId]] = {}
        self._latest: dict[int, str] = {}  # the last known leader, also while there is none

    def of(self, partition: int) -> tuple[int, str]:
        """Return term and leader of a partition."""
        return self.known.get(partition, NOBODY)

    def elsewhere(self, partition: int) -> str:
        """Return why this node refuses what only a partition's leader can do."""
        _, leader = self.of(partition)
        return elsewhere(partition, leader)

    def record(self, replica: "Replica", node_of: "Callable[[Replica, ReplicaId], str]") -> Change | None:
        """Record a replica's term and leader after a turn, and return the change, if any."""
        raft, partition = replica.raft, replica.partition
        leader = node_of(replica, raft.leader) if raft.leader else ""
        if leader or not raft.leader:
            self.seen[partition] = raft.term, raft.leader
        before = self.of(partition)
        if (raft.term, leader) == before:
            return None
        self.known[partition] = (raft.term, leader)
        is_another = leader != "" and self._latest.get(partition, leader) != leader
        if leader:
            self._latest[partition] = leader
        return Change(partition, raft.term, leader, *before, is_another)
