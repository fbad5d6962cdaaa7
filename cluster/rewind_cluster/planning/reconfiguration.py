"""Reconfiguration: the membership changes that take a Raft group to its placement, one committed entry at a time.

A *placement* lists the replicas that the metadata log has assigned to a partition.
The next step is a function of the members, the placement and which replicas are ready, so any leader can continue where
the last one stopped. A voter is ready when it responds, a learner when it has also nearly caught up.

Voters change through joint consensus, so during a change the group tolerates every failure that it tolerates both
before and after. Single-server changes would not: a group that passed through two voters, because the third was down,
would be lost with one disk.

While a desired voter is not ready, a change starts only if it makes the group more fault tolerant and demotes no
responsive voter.

Joint consensus begins when the learners to be promoted, and a majority of the new voters, have caught up. Each
responsive new voter must have answered the last heartbeat, and a caught-up one must reach a majority of them. If that
majority then loses its logs, the group is lost, as it would be just after the move.

Joint consensus lasts for one commit, or in partition 0 for a tenth of a second. A leader that is being removed
transfers leadership meanwhile, and its successor waits up to a second to learn which voters respond. If the old leader
is elected again, it ends joint consensus itself and steps down. The group returns to the old voters if a new one
becomes unresponsive or an added replica's disk is full, unless the new voters still tolerate more failures or an added
replica leads.
"""

from collections.abc import Collection
from dataclasses import replace
from itertools import product

from rewind_cluster.placements import Placement
from rewind_cluster.raft.membership import Member, Membership
from rewind_cluster.raft.messages import ReplicaId
from rewind_cluster.raft.quorum import majority

Replicas = frozenset[ReplicaId]


def next_step(
    membership: Membership, placement: Placement, ready: Collection[ReplicaId], leader: ReplicaId
) -> Membership | None:
    """Return the membership that a group's leader should propose next, None if it has converged or must wait.

    The first step records the placement's index, adds learners on its nodes and drops unwanted learners. A leader
    should transfer leadership before it proposes a step that demotes itself.
    """
    if membership.placement_index > placement.index:
        return None  # This leader's map is older than the membership.
    wanted = frozenset(placement.replicas.values())
    if membership.joint:
        return _without_unwanted_learners(end_joint(membership, frozenset(ready), leader), wanted)
    if membership.placement_index < placement.index or not wanted <= membership.members.keys():
        learners = {replica: Member(node, voter=False) for node, replica in placement.replicas.items()}
        return Membership({**learners, **_without_unwanted_learners(membership, wanted).members}, placement.index)
    return begin_joint(membership, wanted, frozenset(ready))


def _without_unwanted_learners(membership: Membership, wanted: Replicas) -> Membership:
    """Return a membership without the learners that are not wanted."""
    kept = {replica: each for replica, each in membership.members.items() if each.voter or replica in wanted}
    return replace(membership, members=kept)


def has_converged(membership: Membership, placement: Placement, ready: Collection[ReplicaId]) -> bool:
    """Return whether a committed membership matches a placement, and all its replicas are ready."""
    wanted = set(placement.replicas.values())
    return (
        membership.placement_index == placement.index
        and not membership.joint
        and wanted == membership.members.keys() == set(membership.voters)
        and wanted <= set(ready)
    )


def begin_joint(membership: Membership, wanted: Replicas, ready: Replicas) -> Membership | None:
    """Return the joint membership that leads to the best available voters, None if they are the current ones."""
    voters = frozenset(membership.voters)
    goal = wanted if wanted <= ready else _most_tolerant_voters(voters, wanted, ready)
    return None if goal == voters else membership.joint_with(goal)


def end_joint(membership: Membership, ready: Replicas, leader: ReplicaId) -> Membership:
    """Return the membership that ends joint consensus: the new voters, or the old if the new are no longer better.

    A leader that is only among the new voters never reverts. It would first have to transfer leadership to an old
    voter. That one may reach all new voters, choose to move forward, and transfer leadership again.
    """
    old, new = membership.voter_sets
    moves_forward = (
        leader in membership.incoming
        or new <= ready
        or _failures_tolerated(new, ready) > _failures_tolerated(old, ready)
    )
    return membership.with_voters(new if moves_forward else old)


def _most_tolerant_voters(voters: Replicas, wanted: Replicas, ready: Replicas) -> Replicas:
    """Return the most fault-tolerant voter set that is available while some desired voters are not ready.

    A ready voter keeps its vote. The size stays between the current and the desired one. Among equally tolerant sets,
    the one with the smaller majority wins, and then the one that differs least from the current voters.
    """
    joining = sorted((wanted - voters) & ready)
    # Of the voters that do not respond, the unwanted ones are dropped first.
    dead = sorted(voters - ready, key=lambda replica: (replica in wanted, replica))
    sizes = sorted((len(voters), len(wanted)))
    goals = [
        voters.union(joining[:added]).difference(dead[:dropped])
        for added, dropped in product(range(len(joining) + 1), range(len(dead) + 1))
        if sizes[0] <= len(voters) + added - dropped <= sizes[1]
    ]
    return max(goals, key=lambda goal: (_failures_tolerated(goal, ready), -majority(len(goal)), -len(goal ^ voters)))


def _failures_tolerated(voters: Replicas, ready: Replicas) -> int:
    """Return how many further failures a group survives; negative if it has no majority."""
    return len(voters & ready) - majority(len(voters))
