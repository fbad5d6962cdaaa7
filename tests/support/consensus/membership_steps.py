"""Single-server membership changes, which the Raft core allows besides the controller's joint consensus.

The leader decides whether a step is allowed: see `Membership.check_change`.
"""

from rewind_cluster.raft.membership import Membership
from rewind_cluster.raft.messages import ReplicaId


def learners(membership: Membership) -> tuple[ReplicaId, ...]:
    """Return the replicas that do not vote, in ascending order."""
    return tuple(replica for replica, member in membership.members.items() if not member.voter)


def promote(membership: Membership, replica: int) -> Membership:
    """Return a membership with a replica made a voter."""
    return membership.with_voters({*membership.voters, replica})


def demote(membership: Membership, replica: int) -> Membership:
    """Return a membership with a replica made a learner."""
    return membership.with_voters(set(membership.voters) - {replica})


def remove(membership: Membership, replica: int) -> Membership:
    """Return a membership without a replica."""
    return membership.without(ReplicaId(replica))
