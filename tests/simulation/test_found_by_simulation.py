"""Regression tests for bugs that the simulator found, each reduced to its essential steps."""

from typing import Any

import pytest
from simulator.campaign import run_seed
from simulator.faults import changes, elastic
from simulator.health import is_ready

from rewind_node.core.node import SYNC_DELAY_US

PARTITION = 1


def step(world: Any, kind: str, target: Any = None) -> None:
    """Take one step of a membership change in partition 1, and let it settle."""
    leader = world.leads(PARTITION)
    replica = world.replica(leader, PARTITION)
    for found, change, host in changes._steps(world, replica):
        if found == kind and target in (None, host):
            if host is not None:
                assert changes._make_room(host, replica, change)
            replica.raft.propose_membership(change)
            leader.node.state.touch(replica)
            leader.wake()
            world.wait(1_000_000)
            return
    raise AssertionError(f"there is no step {kind}")


def test_a_node_that_joins_while_partition_0_loses_its_leader_gets_its_learner(make_world: Any) -> None:
    world = make_world(late_nodes=1).bootstrap()
    late, leader = world.hosts[3], world.leads(0)
    world.until(lambda: late.up)
    while late.node_id not in leader.node.state.map.nodes:
        world.wait(200)
    for host in world.hosts[:3]:
        if host is not leader:
            world.network.cut(leader, host)
    world.until(lambda: late.node.state.control is not None)  # it has begun to be a learner that nobody committed
    leader.crash()
    world.wait(3_000_000)
    world.network.heal_all_cuts()
    leader.start()

    world.until(lambda: late.node.state.control.applied >= world.replica(world.leads(0), 0).raft.commit > 2)

    members = world.replica(world.leads(0), 0).raft.membership.members
    assert members[late.node.state.control.raft.replica].node == late.node_id


def test_a_damaged_replica_is_repaired_from_a_leader_that_joined_after_the_bootstrap(make_world: Any) -> None:
    world = make_world(nodes=5, memberships=True).bootstrap()
    for number in range(10):
        world.append(str(number))
    victim = next(host for host in world.hosts if world.replica(host, PARTITION))
    newcomer = next(host for host in world.hosts if not world.replica(host, PARTITION))
    step(world, "add", newcomer)
    step(world, "promote")
    leader = world.leads(PARTITION)
    replica = world.replica(leader, PARTITION)
    transfer_target = world.replica(newcomer, PARTITION).raft.replica
    assert replica.raft.transfer(transfer_target, leader.monotonic_us)
    leader.node.state.touch(replica)
    leader.wake()
    world.until(lambda: world.leader(PARTITION) is newcomer)

    table = f"log:{PARTITION}"
    victim.engine.flip(table, victim.engine.rows(table)[2], 8 * 200)
    victim.node.scrub.due_us = 0
    world.until(lambda: world.traced("damaged", f"host={victim.name}"))

    world.until(lambda: world.traced("has been repaired", f"host={victim.name}"))
    assert not victim.node.state.repairs


def test_a_node_does_not_spin_when_its_delayed_writes_were_committed_by_other_work(bootstrapped: Any) -> None:
    world, host = bootstrapped, bootstrapped.hosts[0]
    node, store = host.node, host.node.state.store
    world.wait(1_000_000)
    world.until(lambda: not host.busy)
    host.operate(lambda: store.put_node_value("unimportant", b"x"))
    host.wake()
    world.until(lambda: node._sync_us is not None and not host.busy, poll_us=100)

    host.operate(store.commit)  # The end of a repair does this, for example.
    world.wait(2 * SYNC_DELAY_US)

    assert node.deadline_us > node.state.now_us


@pytest.mark.parametrize("gap_us", [0, 300_000])
def test_a_node_reconnects_to_an_address_that_it_drops_and_wants_again(bootstrapped: Any, gap_us: int) -> None:
    """Without a gap both happen in one turn, as when a repaired replica of partition 0 applies the map again."""
    world, (host, other, _) = bootstrapped, bootstrapped.hosts[:3]
    peers = host.node.state.peers
    addresses = set(peers.dialled)
    world.until(lambda: not host.busy)

    peers.set_addresses(addresses - {other.peer_address})
    if gap_us:
        world.wait(gap_us)
    peers.set_addresses(addresses)

    assert not peers.is_up(other.node_id)
    world.until(lambda: peers.is_up(other.node_id), limit_us=2_000_000)


def test_a_node_is_not_ready_while_a_voter_that_is_moving_away_is_cut_off_from_its_leader(make_world):
    world = make_world(late_nodes=1, partitions=1, elastic=True).bootstrap()
    late = world.hosts[3]
    elastic.order(world, "set", {"name": "balance", "value": "no"})
    world.until(lambda: late.up and is_ready(late))
    leader = world.leads(PARTITION)
    if world.leads(0) is leader:
        world.replica(leader, 0).raft.transfer(None, leader.monotonic_us)
        leader.node.state.touch(world.replica(leader, 0))
        leader.wake()
        world.until(lambda: world.leader(0) not in (None, leader))
    source = next(host for host in world.hosts[:3] if host not in (leader, world.leads(0)))
    for host in (source, late):
        world.network.cut(host, leader)

    elastic.order(world, "partition move", {"partition": "1", "source": source.node_id, "target": late.node_id})
    world.wait(9_000_000)

    assert source.node_id not in source.node.state.map.placement(PARTITION).nodes
    assert not is_ready(source)


def test_the_operator_starts_another_node_if_too_few_are_left_to_remove_a_dead_one(make_world):
    world = make_world(late_nodes=1, elastic=True).bootstrap()
    dead, leaving = world.hosts[2:4]
    world.until(lambda: leaving.up and is_ready(leaving))
    dead.crash()
    dead.retire()
    world.wait(3_000_000)
    elastic.order(world, "node remove", {"node": leaving.node_id})

    for _ in range(30):
        world.wait(1_000_000)
        elastic.settle_down(world)

    assert {dead.node_id, leaving.node_id} <= elastic.newest_map(world).removed.keys()


@pytest.mark.long_only
def test_a_new_disk_is_not_ready_while_the_old_one_still_votes_beside_it():
    """The old disk is back in another machine, and the new one has got its replica from a third node."""
    assert not run_seed(700_354).violations


@pytest.mark.long_only
def test_a_recovered_node_drops_a_log_that_is_not_in_the_page_cache():
    """It waited for the disk within one turn, and so for ever."""
    assert not run_seed(4_500_089).violations


@pytest.mark.long_only
def test_a_nack_replaces_a_postponement_that_was_not_reported_yet():
    """The event came again within one period of reports, and the checker demanded a report of both outcomes."""
    assert not run_seed(300_239).violations


@pytest.mark.slow
@pytest.mark.long_only
def test_a_node_whose_partition_0_cannot_be_repaired_gets_a_new_disk_after_other_replicas_have_moved():
    """The simulated operator waited for ever for the majority of a joint membership that had long ended."""
    assert not run_seed(25_044).violations
