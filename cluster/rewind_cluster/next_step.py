"""The way of a group from its members to where its replicas should be, one committed entry after the other.

The next step is a function of who is a member, who should be one, and who is ready: so any leader goes on from
wherever the one before it stopped. A voter is ready when it answers, a learner when it also has the log but for the
last entries.

What is wanted of a step, first things first: a majority that is ready; the most further failures survived; that who
should vote keeps its vote; the smaller majority. So a live voter goes after its replacement has come and a dead one
before. While one that should vote is not ready, votes change only where that leaves the group stronger than it is, and
that one goes last: it may come back, and two voters alone do not survive the loss of one disk.
"""

from collections.abc import Collection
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
    leader's own vote goes last, and it should hand over before it proposes that.
    """
    if membership.place > placement.index:
        return None  # this leader has not read so far yet: what it knows is out of date
    wanted = frozenset(placement.replicas.values())
    if membership.place < placement.index or not wanted <= membership.members.keys():
        kept = {replica: each for replica, each in membership.members.items() if each.voter or replica in wanted}
        learners = {replica: Member(node, voter=False) for node, replica in placement.replicas.items()}
        return Membership({**learners, **kept}, placement.index)
    voters = frozenset(membership.voters)
    changed = next_voters(voters, wanted, frozenset(ready), leader) ^ voters
    if not changed:
        return None
    (replica,) = changed
    if replica in wanted:
        return membership.with_vote(replica, voter=replica not in voters)
    return membership.without(replica)


def has_arrived(membership: Membership, placement: Placement, ready: Collection[ReplicaId]) -> bool:
    """Return whether a committed membership is that of a placement, and all are ready: then it is `Settled`."""
    wanted = set(placement.replicas.values())
    return (
        membership.place == placement.index
        and wanted == membership.members.keys() == set(membership.voters)
        and wanted <= set(ready)
    )


def next_voters(voters: Replicas, wanted: Replicas, ready: Replicas, leader: ReplicaId) -> Replicas:
    """Return who should vote after the next step, which changes one vote at most."""
    goal = wanted if wanted <= ready else _strongest(voters, wanted, ready)
    steps = [voters ^ {replica} for replica in sorted(voters ^ goal)]
    possible = [step for step in steps if step and _spare(step, ready) >= 0]

    def worth(step: Replicas) -> tuple[int, bool, int, int, bool]:
        spare, keeps = _spare(step, ready), voters & wanted <= step
        return spare, keeps, -majority(len(step)), -len((step ^ voters) & ready), leader in step

    return max(possible, key=worth, default=voters)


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
