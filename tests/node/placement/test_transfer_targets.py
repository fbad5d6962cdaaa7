"""The choice of a leadership transfer's target when some nodes cannot reach each other."""

from itertools import combinations

import pytest

from rewind_cluster.control_records import NodeState, PlacementChange, StateChange
from rewind_cluster.names import CONTROL
from rewind_node.placement import leader_transfer

REPORTED_MS = 7000  # until a network partition is detected and reported


@pytest.fixture
def five(make_cluster):
    """Return a cluster of five hosts that all vote, in partition 0 and in one other."""
    cluster = make_cluster(5, partitions=1, factor=5).start()
    cluster.turns(1500)
    return cluster


def change(cluster, *changes):
    """Have changes logged in partition 0."""
    cluster.await_leader(CONTROL).state.control.change(lambda: changes, lambda *_: None)


@pytest.mark.parametrize("duty", [NodeState.DRAINED, NodeState.LEAVING])
def test_a_controller_that_gives_up_partition_0_chooses_one_that_hears_all(five, duty):
    old = five.leader(CONTROL)
    *apart, last = (host for host in five.hosts if host is not old)
    five.cut(apart[0], apart[1])
    five.cut(apart[0], apart[2])
    five.turns(REPORTED_MS)

    change(five, StateChange(old.node_id, duty))
    five.until(lambda: five.leader(CONTROL) not in (old, None))

    assert five.leader(CONTROL) is last


def test_a_drained_leader_stays_while_nobody_else_could_be_elected(five):
    leader = five.leader(CONTROL)
    term = leader.state.control.raft.term
    for pair in combinations([host for host in five.hosts if host is not leader], 2):
        five.cut(*pair)
    five.turns(REPORTED_MS)

    change(five, StateChange(leader.node_id, NodeState.DRAINED))
    five.turns(3000)
    term_while_cut = leader.state.control.raft.term
    five.heal()
    five.until(lambda: leader.core.leads == 0)

    assert term_while_cut == term


@pytest.mark.parametrize("after_ms", [50, 300])
def test_a_stopping_node_spreads_its_leaderships_though_another_has_only_just_returned(make_cluster, after_ms):
    cluster = make_cluster(5, partitions=19, factor=5).start()
    stopping, *others = cluster.hosts
    cluster.turns(REPORTED_MS)
    others[0].crash()
    cluster.turns(1600)
    others[0].start()
    cluster.turns(after_ms)
    led = [partition for partition in range(20) if cluster.leader(partition) is stopping]

    stopping.core.drain()
    cluster.until(lambda: all(cluster.leader(partition) in others for partition in led))

    assert {cluster.leader(partition) for partition in led} == set(others)


def test_a_node_that_should_lead_but_cannot_be_elected_gets_the_lead_when_it_can(five, monkeypatch):
    monkeypatch.setattr(leader_transfer, "STEADY_US", 1_000_000)
    leader = five.leader(1)
    lonely, *others = (host for host in five.hosts if host is not leader)
    term = leader.state.replicas[1].raft.term
    for other in others:
        five.cut(lonely, other)
    five.turns(REPORTED_MS)

    change(five, PlacementChange(1, [host.node_id for host in (lonely, leader, *others)], pinned=True))
    five.turns(4000)
    term_while_cut = leader.state.replicas[1].raft.term
    five.heal()
    five.until(lambda: five.leader(1) is lonely)

    assert term_while_cut == term
