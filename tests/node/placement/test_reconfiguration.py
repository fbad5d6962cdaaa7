"""Reconfiguration converges, despite network partitions and full disks."""

from itertools import combinations

import pytest

from rewind_cluster import feature_levels
from rewind_cluster.control_records import NodeState, PlacementChange, StateChange
from rewind_cluster.names import CONTROL
from rewind_cluster.planning import reconfiguration
from rewind_cluster.protocol.client_messages import Code
from rewind_node.health.status import status
from rewind_node.placement import reporting
from rewind_node.placement.controller import Controller

REPORTED_MS = 7000  # until a network partition is detected and reported


@pytest.fixture
def elastic(make_cluster, monkeypatch):
    """Return a cluster of six hosts with one partition, which the last three have no replica of."""
    monkeypatch.setattr(Controller, "_planned", lambda _: [])  # a placement stays as a test has written it
    cluster = make_cluster(6, partitions=1).start()
    cluster.until(lambda: all(host.state.map.level == feature_levels.PROGRAM for host in cluster.hosts))
    return cluster


def place(cluster, *hosts):
    """Ask for the partition to be placed on these hosts."""
    changes = [PlacementChange(1, [host.node_id for host in hosts], pinned=True)]
    cluster.await_leader(CONTROL).state.control.change(lambda: changes, lambda *_: None)


def raft_of(cluster):
    """Return the consensus core of the partition's leader."""
    return cluster.await_leader(1).state.replicas[1].raft


def voters(cluster):
    """Return the hosts that vote, where they are one set."""
    membership = raft_of(cluster).membership
    nodes = {membership.members[voter].node for voter in membership.voters}
    assert not membership.joint
    return {host for host in cluster.hosts if host.node_id in nodes}


def test_a_move_finishes_though_its_next_leader_cannot_reach_one_of_the_new_voters(elastic):
    new, term = elastic.hosts[3:], raft_of(elastic).term
    elastic.cut(new[0], new[1])

    place(elastic, *new)
    elastic.turns(4000)

    assert voters(elastic) == set(new)
    assert raft_of(elastic).term == term + 1


@pytest.mark.parametrize("count", [1, 3])
def test_a_group_returns_to_its_old_voters_if_the_new_ones_run_out_of_disk_space(elastic, monkeypatch, named, count):
    old, new, term = elastic.hosts[:3], elastic.hosts[3:][:count], raft_of(elastic).term
    with monkeypatch.context() as patch:
        patch.setattr(reconfiguration, "begin_joint", lambda *_: None)  # as during a long copy
        place(elastic, *new)
        elastic.turns(1000)
    for host in new:
        host.full = host.exhausted = True

    elastic.until(lambda: raft_of(elastic).membership.joint)
    elastic.turns(2000)

    assert voters(elastic) == set(old)
    assert raft_of(elastic).term == term
    assert elastic.client().append("order", named("a"))[0] == Code.OK


def test_a_group_does_not_shrink_to_a_voter_that_lacks_events_and_has_no_room_for_them(elastic, named):
    leader = elastic.await_leader(1)
    last = next(host for host in elastic.hosts if host is not leader)
    last.full = last.exhausted = True
    elastic.client("early").append("order", named("a"))
    elastic.turns(500)

    place(elastic, last)
    elastic.turns(2000)
    assert elastic.client("late").append("order", named("b"))[0] == Code.OK

    last.full = last.exhausted = False
    elastic.turns(2000)
    assert voters(elastic) == {last}


def test_an_outgoing_leader_leaves_even_without_a_transfer_target_with_disk_space(elastic):
    leader, term = elastic.await_leader(1), raft_of(elastic).term
    last = next(host for host in elastic.hosts if host is not leader)
    place(elastic, last)
    elastic.until(lambda: raft_of(elastic).membership.joint)

    last.full = last.exhausted = True
    elastic.turns(4000)

    assert voters(elastic) == {last}
    assert raft_of(elastic).term == term + 1


@pytest.mark.parametrize("heir_is", ["drained", "full"])
def test_an_outgoing_leader_does_not_transfer_to_a_node_that_would_transfer_back(elastic, heir_is):
    leader, comer, term = elastic.await_leader(1), elastic.hosts[3], raft_of(elastic).term
    transfer_target, other = (host for host in elastic.hosts[:3] if host is not leader)
    if heir_is == "drained":
        changes = [StateChange(transfer_target.node_id, NodeState.DRAINED)]
        elastic.await_leader(CONTROL).state.control.change(lambda: changes, lambda *_: None)
    transfer_target.full = heir_is == "full"
    elastic.turns(1500)
    elastic.cut(transfer_target, comer)

    place(elastic, transfer_target, other, comer)
    elastic.turns(4000)

    assert voters(elastic) == {transfer_target, other, comer}
    assert raft_of(elastic).term == term + 1


def test_an_outgoing_leader_transfers_to_the_voter_that_reaches_the_most_replicas(elastic):
    new, term = elastic.hosts[3:], raft_of(elastic).term
    elastic.cut(new[0], new[1])
    elastic.turns(REPORTED_MS)

    place(elastic, *new)
    elastic.turns(2000)

    assert voters(elastic) == set(new)
    assert (elastic.leader(1), raft_of(elastic).term) == (new[2], term + 1)


def test_an_outgoing_leader_that_was_elected_during_the_change_transfers_too(elastic):
    first, new = elastic.await_leader(1), elastic.hosts[3:]
    place(elastic, *new)
    elastic.until(lambda: raft_of(elastic).membership.joint)
    second = next(host for host in elastic.hosts[:3] if host is not first)
    raft_of(elastic).transfer(second.state.replicas[1].raft.replica, elastic.now_us)
    elastic.until(lambda: elastic.leader(1) is second)

    elastic.turns(1000)

    raft = raft_of(elastic)
    assert voters(elastic) == set(new)
    assert raft.log.term_at(raft.membership_index) == raft.term  # stepping down instead may leave no leader under load


def test_a_transfer_that_fails_on_an_unreported_network_partition_is_not_retried_forever(elastic, monkeypatch):
    monkeypatch.setattr(reporting, "unheard_nodes", lambda _: [])
    leader, comer, term = elastic.await_leader(1), elastic.hosts[3], raft_of(elastic).term
    other, lonely = (host for host in elastic.hosts[:3] if host is not leader)
    elastic.cut(lonely, other)
    elastic.cut(lonely, comer)
    elastic.turns(1500)

    place(elastic, lonely, other, comer)
    elastic.turns(10_000)

    assert voters(elastic) == {lonely, other, comer}
    assert raft_of(elastic).term <= term + 4


def test_a_group_is_not_left_to_voters_that_do_not_hear_each_other(elastic, named):
    old, new, term = elastic.hosts[:3], elastic.hosts[3:], raft_of(elastic).term
    for pair in combinations(new, 2):
        elastic.cut(*pair)
    elastic.turns(REPORTED_MS)

    place(elastic, *new)
    elastic.turns(4000)

    assert (voters(elastic), raft_of(elastic).term) == (set(old), term)
    assert elastic.client().append("order", named("a"))[0] == Code.OK
    assert status(old[0].state)["work"][-1].endswith("no connection between n4 and n5, or n4 and n6, or n5 and n6")
    elastic.heal()
    elastic.turns(4000)
    assert voters(elastic) == set(new)
