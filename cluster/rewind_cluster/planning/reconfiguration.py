"""The way of a group from its members to where its replicas should be, one committed entry after the other.

The next step is a function of who is a member, who should be one, and who is ready: so any leader goes on from
wherever the one before it stopped. A voter is ready when it answers, a learner when it also has the log but for the
last entries.

Votes change in two steps, through a joint membership. So the group survives on its way whatever it survives both before
and after. Changing one vote at a time would not: a group that went through two voters, because the third was away,
would be lost with one disk.

While one that should vote is not ready, a change begins only where it leaves the group stronger than it is, and takes
the vote of nobody who answers.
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
    """Return the membership that a group's leader should propose next, None where it has arrived or must wait.

    The first step names the placement, brings learners to its nodes and drops learners that are not wanted any more. A
    leader should hand over before it proposes a step that takes its own vote.
    """
    if membership.place > placement.index:
        return None  # this leader has not read so far yet: what it knows is out of date
    wanted = frozenset(placement.replicas.values())
    if membership.joint:
        return _needed(end_joint(membership, frozenset(ready), leader), wanted)
    if membership.place < placement.index or not wanted <= membership.members.keys():
        learners = {replica: Member(node, voter=False) for node, replica in placement.replicas.items()}
        return Membership({**learners, **_needed(membership, wanted).members}, placement.index)
    return begin_joint(membership, wanted, frozenset(ready))


def _needed(membership: Membership, wanted: Replicas) -> Membership:
    """Return a membership without the learners that are not wanted."""
    kept = {replica: each for replica, each in membership.members.items() if each.voter or replica in wanted}
    return replace(membership, members=kept)


def has_arrived(membership: Membership, placement: Placement, ready: Collection[ReplicaId]) -> bool:
    """Return whether a committed membership is that of a placement, and all are ready: then it has converged."""
    wanted = set(placement.replicas.values())
    return (
        membership.place == placement.index
        and not membership.joint
        and wanted == membership.members.keys() == set(membership.voters)
        and wanted <= set(ready)
    )


def begin_joint(membership: Membership, wanted: Replicas, ready: Replicas) -> Membership | None:
    """Return the joint membership that leads to the best voters there can be, None where these vote already."""
    voters = frozenset(membership.voters)
    goal = wanted if wanted <= ready else _strongest(voters, wanted, ready)
    return None if goal == voters else membership.towards(goal)


def end_joint(membership: Membership, ready: Replicas, leader: ReplicaId) -> Membership:
    """Return what follows a joint membership: its new voters, or its old ones if the new have ceased to be better.

    A leader that is among the new voters alone never goes back: it would hand over to one that may hear them all, and
    would hand over again.
    """
    old, new = membership.electorates
    goes_on = leader in membership.coming or new <= ready or _spare(new, ready) > _spare(old, ready)
    return membership.with_voters(new if goes_on else old)


def _strongest(voters: Replicas, wanted: Replicas, ready: Replicas) -> Replicas:
    """Return the strongest group that can be had of these voters while some who should vote are not ready.

    Who is ready keeps its vote. The group gets no larger, and no smaller, than both it is and should be.
    """
    comers = sorted((wanted - voters) & ready)
    dead = sorted(voters - ready, key=lambda replica: (replica in wanted, replica))
    sizes = sorted((len(voters), len(wanted)))
    goals = [
        voters.union(comers[:come]).difference(dead[:go])
        for come, go in product(range(len(comers) + 1), range(len(dead) + 1))
        if sizes[0] <= len(voters) + come - go <= sizes[1]
    ]
    return max(goals, key=lambda goal: (_spare(goal, ready), -majority(len(goal)), -len(goal ^ voters)))


def _spare(voters: Replicas, ready: Replicas) -> int:
    """Return how many further failures a group survives, below 0 where it has no majority."""
    return len(voters & ready) - majority(len(voters))
