"""A node with a much slower disk than the others avoids leading. Only the simulator's commits take time."""

from itertools import pairwise

import pytest
from node_cores.small_world import SmallWorld

from rewind_cluster.control_records import NodeState, PlacementChange, StateChange
from rewind_cluster.names import CONTROL
from rewind_cluster.protocol.client_messages import Failed, LogIs, ReadLog
from rewind_cluster.raft.elections import Elector
from rewind_node.health.status import status
from rewind_node.placement import leader_transfer

SECOND_US = 1_000_000
SLOWNESS = 150  # commits take a quarter of a second on average


@pytest.fixture
def world(monkeypatch):
    """Return three nodes, which count as stable after three seconds."""
    monkeypatch.setattr(leader_transfer, "STEADY_US", 3 * SECOND_US)
    world = SmallWorld(keep_trace=False, partitions=3, elastic=True).bootstrap()
    write(world, 2)
    return world


def write(world, seconds):
    """Append to partition 1 twice a second."""
    for _ in range(2 * seconds):
        world.begin(world.stream_in(1))
        world.wait(SECOND_US // 2)


def slow_down(world, host):
    """Slow a host's disk down, and return the two other hosts once it should have handed over."""
    host.engine.slowness = SLOWNESS
    write(world, 15)
    return [each for each in world.hosts if each.up and each is not host]


def change(world, record):
    world.replica(world.leads(CONTROL), CONTROL).change(lambda: [record], lambda *_: None)


def terms(world):
    return [world.replica(world.leads(partition), partition).raft.term for partition in range(4)]


def named(host):
    """Return the nodes that a host's status calls slow."""
    return [line.split()[1] for line in status(host.node.state)["notes"] if "slower disk" in line]


def test_a_slow_node_leads_nothing_until_its_commits_are_fast_again(world):
    slow = world.leads(CONTROL)

    other, _ = slow_down(world, slow)
    handed_over = terms(world)
    assert (slow.node.leads, named(other)) == (0, [slow.name])
    assert [host.node.state.metrics.avoids_leading for host in (slow, other)] == [1, 0]
    write(world, 8)
    world.wait(15 * SECOND_US)  # being idle is no recovery
    assert terms(world) == handed_over
    slow.engine.slowness = 1
    world.wait(15 * SECOND_US)

    assert (slow.node.leads, named(other)) == (1, [])


@pytest.mark.parametrize("count", [3, 2])
def test_no_leadership_moves_if_most_disks_are_slow(world, count):
    before = terms(world)

    for host in world.hosts[:count]:
        host.engine.slowness = SLOWNESS
    write(world, 20)

    assert (terms(world), named(world.hosts[0])) == (before, [])


def test_single_long_syncs_move_no_leadership(world):
    before = terms(world)

    for _ in range(10):
        world.leads(1).engine.stuck_until_us = world.now_us + 700_000
        write(world, 3)

    assert terms(world) == before


def test_a_slow_follower_sends_backups_to_other_replicas(world):
    slow, answers = world.leads(1), []
    other, _ = slow_down(world, slow)

    for host in (slow, other):
        read = ReadLog(1, 1, 1, 1, host.monotonic_us + 5 * SECOND_US)
        world.clients[0].ask_node(host, read, lambda answer, _: answers.append(type(answer)))
        world.wait(2 * SECOND_US)

    assert answers == [Failed, LogIs]


def test_no_leadership_is_handed_to_a_node_behind_a_slow_link(world):
    preferred, handovers = world.leads(1), []
    world.replica(preferred, 1).raft.transfer(None, preferred.monotonic_us)
    world.until(lambda: world.leader(1) not in (None, preferred))
    world.listeners.append(lambda _, event, facts: handovers.append(("handing over" in event, facts.get("partition"))))

    world.network.queueing_since_us[preferred] = world.now_us - SECOND_US // 2
    write(world, 8)

    assert (True, 1) not in handovers


def test_a_failed_transfer_is_not_repeated_at_once(world, monkeypatch):
    monkeypatch.setattr(Elector, "_may_campaign", lambda _: False)
    attempts_us = []

    def record(_, event, facts):
        if "handing over" in event and facts["partition"] == 1:
            attempts_us.append(world.now_us)

    world.listeners.append(record)
    slow_down(world, world.leads(1))
    write(world, 10)

    assert min(later - earlier for earlier, later in pairwise(attempts_us)) > 4 * SECOND_US


def test_a_pinned_leader_hands_over_too(world):
    slow = world.leads(1)
    others = [host.node_id for host in world.hosts if host.up and host is not slow]
    change(world, PlacementChange(1, (slow.node_id, *others), pinned=True))

    slow_down(world, slow)

    assert slow.node.leads == 0


def test_a_slow_node_is_only_the_last_resort_of_drained_leaders(world):
    slow = world.leads(1)
    first, second = slow_down(world, slow)
    world.wait(2 * SECOND_US)  # the slow node catches up
    expected = sum(terms(world)) + first.node.leads

    change(world, StateChange(first.node_id, NodeState.DRAINED))
    world.wait(3 * SECOND_US)
    assert (second.node.leads, sum(terms(world))) == (4, expected)
    change(world, StateChange(second.node_id, NodeState.DRAINED))
    write(world, 8)

    assert slow.node.leads == 4
