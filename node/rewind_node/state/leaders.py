"""The leader of each partition, as far as this node knows."""

from typing import TYPE_CHECKING, NamedTuple

from rewind_cluster.protocol.client_messages import elsewhere

if TYPE_CHECKING:
    from collections.abc import Callable

    from rewind_cluster.raft.messages import ReplicaId
    from rewind_node.partition.replica import Replica

NOBODY = (0, "")
USUAL_CHANGES_MAX = 3  # in one term: its leader is found, lost, and found again


class Change(NamedTuple):
    """A change of a partition's known term or leader. A leader is a node ID, or "" for none."""

    partition: int
    term: int
    leader: str
    term_before: int
    leader_before: str
    is_another: bool  # whether the leader differs from the last known one
    is_flapping: bool  # whether this node keeps losing and finding the leader of this term, which is not worth logging


class Leaders:
    """The newest known term of each partition, and the ID of the node that leads in that term, or ""."""

    def __init__(self) -> None:
        self.known: dict[int, tuple[int, str]] = {}
        # By partition: the term and the leader's replica ID that `record` has last resolved to a node. While both stay
        # the same, the caller can skip `record`, because a term has one leader and a replica never changes its node.
        self.seen: dict[int, tuple[int, ReplicaId]] = {}
        self._latest: dict[int, str] = {}  # the last known leader, kept while there is none
        self._changes: dict[int, int] = {}  # how often the known leader has changed in the current term

    def of(self, partition: int) -> tuple[int, str]:
        """Return term and leader of a partition."""
        return self.known.get(partition, NOBODY)

    def elsewhere(self, partition: int) -> str:
        """Return the error text for a request that only the partition's leader can serve."""
        _, leader = self.of(partition)
        return elsewhere(partition, leader)

    def record(self, replica: "Replica", node_of: "Callable[[Replica, ReplicaId], str]") -> Change | None:
        """Record a replica's term and leader after a turn, and return the change, if any."""
        raft, partition = replica.raft, replica.partition
        leader = node_of(replica, raft.leader) if raft.leader else ""
        # A leader whose node is not known yet stays out of `seen`, so that it is looked up again.
        if leader or not raft.leader:
            self.seen[partition] = raft.term, raft.leader
        before = self.of(partition)
        if (raft.term, leader) == before:
            return None
        self.known[partition] = (raft.term, leader)
        is_another = leader != "" and self._latest.get(partition, leader) != leader
        if leader:
            self._latest[partition] = leader
        earlier = self._changes.get(partition, 0) if raft.term == before[0] else 0
        self._changes[partition] = changes = earlier + bool(leader or earlier)
        return Change(partition, raft.term, leader, *before, is_another, changes > USUAL_CHANGES_MAX)
