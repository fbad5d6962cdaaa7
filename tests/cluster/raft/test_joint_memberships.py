"""Joint memberships, which need a majority of the old voters and one of the new: Ongaro's thesis, section 4.3."""

from dataclasses import replace
from typing import Any

import msgpack
import pytest

from rewind_cluster.errors import DamagedError, InvalidArgumentError
from rewind_cluster.raft.elections import Role
from rewind_cluster.raft.membership import Member, Membership

OLD, NEW = {1, 2, 3}, {1, 4, 5}
BEFORE = Membership({replica: Member(f"node-{replica}", replica in OLD) for replica in OLD | NEW})
JOINT = BEFORE.joint_with(NEW)
EITHER_AWAY = pytest.mark.parametrize("away", [(2, 3), (4, 5)], ids=["old voters", "new voters"])


@pytest.fixture
def group(make_group: Any) -> Any:
    """Return a group led by replica 1 that has committed its joint membership."""
    group = make_group(3, 2)
    group.elect(1).propose_membership(JOINT)
    group.settle()
    return group


def test_a_joint_membership_is_stored_so_that_a_program_that_knows_none_stops_at_it() -> None:
    assert [row[2] for row in msgpack.unpackb(JOINT.pack())] == [True, "old", "old", "new", "new"]
    assert Membership.unpack(JOINT.pack()) == JOINT
    assert JOINT.voter_sets == (OLD, NEW)


@pytest.mark.parametrize("votes", ["old", "new", "both", ["old"]])
def test_a_joint_membership_without_old_or_new_voters_is_corruption(votes: Any) -> None:
    with pytest.raises(DamagedError):
        Membership.unpack(msgpack.packb([[1, "node", votes], [2, "node", False]]))


@pytest.mark.parametrize(
    ("before", "after"),
    [
        (BEFORE, BEFORE.with_voters(NEW)),
        (BEFORE, BEFORE.with_voters({1, 2}).joint_with(NEW)),
        (BEFORE, BEFORE.joint_with(())),
        (BEFORE, JOINT.without(5)),
        (BEFORE, replace(BEFORE, outgoing=frozenset({4}))),
        (JOINT, JOINT.with_voters(OLD | NEW)),
        (JOINT, JOINT.with_voters({1, 4})),
        (JOINT, BEFORE.joint_with({4, 5})),
    ],
)
def test_a_joint_membership_stands_between_its_old_voters_and_its_new_ones_alone(
    before: Membership, after: Membership
) -> None:
    with pytest.raises(InvalidArgumentError):
        before.check_change(after)


@EITHER_AWAY
def test_nothing_is_committed_or_read_without_both_majorities(group: Any, away: tuple[int, int]) -> None:
    for replica in away:
        group.crash(replica)

    entry, number = group.propose(1), group.raft(1).read()
    group.advance(300)
    assert group.raft(1).commit < entry.index
    assert not group[1].reads

    group.restart(away[0])
    group.advance(600)
    assert group.raft(1).commit == entry.index
    assert group[1].reads[-1][0] == number


@EITHER_AWAY
def test_nobody_leads_without_both_majorities(group: Any, away: tuple[int, int]) -> None:
    for replica in away:
        group.crash(replica)

    group.advance(6000)

    assert not group.leaders()
    assert {node.raft.term for node in group.nodes.values()} == {1}


@EITHER_AWAY
def test_storage_is_full_where_it_is_at_either_majority(group: Any, away: tuple[int, int]) -> None:
    for replica in away:
        assert not group.raft(1).quorum_full()
        group.raft(replica).storage_full = True
        group.propose(1)
        group.advance(600)

    assert group.raft(1).quorum_full()


@pytest.mark.parametrize("lost", sorted(OLD | NEW))
@pytest.mark.parametrize("reached", [(), (2,), (4,), (2, 4), (2, 3, 4, 5)])
def test_any_one_replica_may_be_lost_however_far_the_joint_membership_has_come(
    make_group: Any, reached: tuple[int, ...], lost: int
) -> None:
    group = make_group(3, 2)
    group.elect(1).propose_membership(JOINT)
    group.lost = lambda envelope: envelope.to not in (1, *reached)
    group.settle()

    group.crash(lost)
    group.heal()
    group.advance(6000)
    (leader,) = group.leaders()
    entry = group.propose(leader)
    group.advance(600)

    assert group.raft(leader).commit == entry.index


@pytest.mark.parametrize(("voters", "needless"), [(NEW, (2, 3, 5)), (OLD, (3, 4, 5))], ids=["on", "back"])
def test_after_its_end_one_majority_is_enough(group: Any, voters: set[int], needless: tuple[int, ...]) -> None:
    for replica in needless:
        group.crash(replica)

    entry = group.raft(1).propose_membership(JOINT.with_voters(voters))
    group.advance(3000)

    assert group.raft(1).commit == entry.index
    assert group.raft(1).role is Role.LEADER
