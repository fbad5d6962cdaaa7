"""From any members to any placement, whoever answers: the group never locks itself and is never weaker on the way."""

from itertools import combinations

import pytest

from rewind_cluster.placements import Placement
from rewind_cluster.planning.reconfiguration import has_converged, next_step
from rewind_cluster.raft.membership import Member, Membership
from rewind_cluster.raft.messages import ReplicaId
from rewind_cluster.raft.quorum import majority

LEADER = ReplicaId(1)
STEPS_MAX = 2


def subsets(count, sizes):
    return [frozenset(chosen) for size in sizes for chosen in combinations(map(ReplicaId, range(1, count + 1)), size)]


def spare(voters, ready):
    return len(voters & ready) - majority(len(voters))


def follow(voters, wanted, ready):
    """Return each set of voters of which a majority is needed on the way, the first and the last included."""
    membership = Membership({replica: Member(f"n{replica}", replica in voters) for replica in voters | wanted}, 7)
    placement = Placement(7, {f"n{replica}": replica for replica in wanted})
    way = [voters]
    for _ in range(STEPS_MAX + 1):
        if (step := next_step(membership, placement, ready, min(voters & ready))) is None:
            assert not membership.joint
            return way
        membership.check_change(step)
        membership = step
        way += step.voter_sets
    raise AssertionError(f"it does not settle: {way}")


def combinations_of(count, voter_sizes, wanted_sizes):
    for voters in subsets(count, voter_sizes):
        for wanted in subsets(count, wanted_sizes):
            both = sorted(voters | wanted)
            for dead in (chosen for size in range(len(both)) for chosen in combinations(both, size)):
                ready = voters.union(wanted).difference(dead)
                if spare(voters, ready) >= 0:  # else no step can be committed
                    yield voters, wanted, ready


@pytest.mark.slow
@pytest.mark.parametrize(
    ("count", "voter_sizes", "wanted_sizes"), [(5, (1, 2, 3, 4), (1, 3)), (6, (3, 4), (3,)), (6, (5,), (3, 5))]
)
def test_a_group_arrives_and_is_never_weaker_than_it_was_and_will_be(count, voter_sizes, wanted_sizes):
    waiting = 0
    for voters, wanted, ready in combinations_of(count, voter_sizes, wanted_sizes):
        way = follow(voters, wanted, ready)

        least = min(spare(step, ready) for step in way)
        assert set(way) == {voters, way[-1]}, "it went through other voters, whose loss of a disk may be its end"
        assert len(way[-1]) % 2 or len(voters) % 2 == 0
        if wanted <= ready:
            assert way[-1] == wanted
            assert least >= min(spare(voters, ready), spare(wanted, ready))
        else:
            waiting += 1
            assert least >= spare(voters, ready)
            assert voters & ready <= way[-1], "a voter that answers went before its replacement came"
            assert follow(way[-1], wanted, ready | wanted)[-1] == wanted
    assert waiting


# Whole memberships.


def members(voters="", learners="", place=0):
    found = {ReplicaId(int(digit)): Member(f"n{digit}", voter=digit in voters) for digit in voters + learners}
    return Membership(found, place)


def placed(digits, index=7):
    return Placement(index, {f"n{digit}": ReplicaId(int(digit)) for digit in digits})


def ready(digits):
    return {ReplicaId(int(digit)) for digit in digits}


def joint(old, new, place=7):
    return members(old, "".join(set(new) - set(old)), place).joint_with(ready(new))


def test_a_replica_is_replaced_step_by_step():
    membership, placement = members("123"), placed("124")
    way = []
    while (step := next_step(membership, placement, ready("1234"), LEADER)) is not None:
        membership.check_change(step)
        membership = step
        way.append(step)

    assert way == [members("123", "4", 7), joint("123", "124"), members("124", "", 7)]
    assert has_converged(membership, placement, ready("124"))
    assert not has_converged(membership, placement, ready("12"))


def test_a_group_that_grows_has_not_arrived_while_it_needs_its_old_majority():
    assert not has_converged(joint("1", "123"), placed("123"), ready("123"))


def test_a_learner_without_the_log_keeps_all_waiting():
    assert next_step(members("123", "4", 7), placed("124"), ready("123"), LEADER) is None


def test_a_placement_is_logged_even_if_no_member_changes():
    assert next_step(members("123"), placed("321"), ready("123"), LEADER) == members("123", "", 7)
    assert not has_converged(members("123"), placed("321"), ready("123"))


@pytest.mark.parametrize("membership", [members("124", "", 8), joint("123", "124", 8)])
def test_a_leader_whose_map_is_older_than_its_log_waits(membership):
    assert next_step(membership, placed("123"), ready("1234"), LEADER) is None


def test_a_learner_that_is_not_wanted_any_more_goes_at_once():
    assert next_step(members("123", "4", 7), placed("125", 8), ready("123"), LEADER) == members("123", "5", 8)


def test_joint_consensus_ends_before_a_newer_placement_starts_and_keeps_its_replicas():
    assert next_step(joint("123", "124"), placed("135", 8), ready("1234"), LEADER) == members("124", "3", 7)


def test_a_voter_that_dies_amid_a_move_gives_its_vote_back_and_gets_it_again():
    """Three voters of which one is dead survive nothing; three that live survive one more failure."""
    placement = placed("124")

    back = next_step(joint("123", "124"), placement, ready("123"), LEADER)

    assert back == members("123", "4", 7)
    assert next_step(back, placement, ready("123"), LEADER) is None
    assert next_step(back, placement, ready("1234"), LEADER) == joint("123", "124")


def test_who_goes_stays_to_vote_for_one_that_should_stay_and_dies_amid_the_move():
    placement = placed("124")

    back = next_step(joint("123", "124"), placement, ready("134"), LEADER)

    assert back == members("123", "4", 7)
    assert next_step(back, placement, ready("134"), LEADER) == joint("123", "134")
    assert next_step(joint("123", "134"), placement, ready("134"), LEADER) == members("134", "2", 7)


def test_a_leader_that_has_just_come_does_not_go_back():
    assert next_step(joint("123", "124"), placed("124"), ready("134"), ReplicaId(4)) == members("124", "", 7)
