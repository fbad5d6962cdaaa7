"""A node with a much slower disk or link than the others avoids leading. Only in the simulator do they take time."""

from itertools import pairwise

import pytest
from node_cores.small_world import SmallWorld

from rewind_cluster.control_records import NodeState, PlacementChange, StateChange
from rewind_cluster.names import CONTROL
from rewind_cluster.protocol.client_messages import Failed, LogIs, ReadLog
from rewind_cluster.raft.elections import Elector
from rewind_node.health.status import status
from rewind_node.placement import leader_transfer, replica_progress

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


def named(host, part="disk"):
    """Return the nodes of which a host's status calls that part slow."""
    return [line.split()[1] for line in status(host.node.state)["notes"] if f"slower {part}" in line]


def test_a_slow_node_leads_nothing_until_its_commits_are_fast_again(world):
    slow = world.leads(CONTROL)

    other, _ = slow_down(world, slow)
    handed_over = terms(world)
    assert (slow.node.leads, named(other), named(other, "network")) == (0, [slow.name], [])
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


def test_the_disks_of_a_hot_partition_are_not_called_slow_but_a_slow_one_among_them_is():
    world = SmallWorld(keep_trace=False, nodes=7, partitions=7, elastic=True).bootstrap()
    hot = [host for host in world.hosts if host.up and 1 in host.node.state.replicas]

    def write_everywhere(seconds):
        for _ in range(seconds):
            for partition in range(1, 8):
                world.begin(world.stream_in(partition))
            world.wait(SECOND_US)

    for host in hot:
        host.engine.slowness = SLOWNESS  # as if their commits were large
    write_everywhere(12)
    assert named(hot[0]) == []
    for host in hot[1:]:
        host.engine.slowness = 1
    write_everywhere(12)

    assert named(hot[0]) == [hot[0].name]


@pytest.mark.parametrize("added_us", [200_000, 600_000])  # The second does not wait for acknowledgements.
def test_a_node_behind_a_slow_link_hands_over_without_a_failed_append_and_leads_again_later(world, added_us):
    slow, calls = world.leads(1), []
    other = next(host for host in world.hosts if host.up and host is not slow)

    world.network.added_us[slow] = added_us
    for _ in range(70):
        calls.append(world.begin(world.stream_in(1)))
        world.wait(SECOND_US // 5)
    assert (slow.node.leads, named(other, "network"), named(other)) == (0, [slow.name], [])
    assert (slow.node.state.metrics.avoids_leading, slow.node.state.metrics.link_delay_s > 0.3) == (1, True)
    world.network.added_us.clear()
    world.wait(15 * SECOND_US)

    assert all(call.result is not None for call in calls)
    assert (world.leader(1), named(other, "network")) == (slow, [])


def test_a_leader_with_hundreds_of_entries_on_its_slow_link_hands_over(world, monkeypatch):
    monkeypatch.setattr("rewind_node.placement.replica_progress.CAUGHT_UP_LAG_MAX", 0)  # One entry stands for those.
    slow = world.leads(1)

    world.network.added_us[slow] = 400_000
    write(world, 14)

    assert slow.node.leads == 0


def delay_link(world, host, added_us):
    """Delay a host's link in steps. A sudden delay of over an election timeout would make a leader step down."""
    for step in range(1, 11):
        world.network.added_us[host] = added_us * step // 10
        write(world, 1)


@pytest.mark.parametrize(("added_us", "hands_over"), [(1_500_000, False), (200_000, True)])
def test_a_leader_whose_vote_is_needed_hands_over_only_if_that_vote_would_come_in_time(added_us, hands_over):
    world = SmallWorld(keep_trace=False, nodes=5, elastic=True).bootstrap()
    write(world, 2)
    slow, before = world.leads(1), world.replica(world.leads(1), 1).raft.term
    next(host for host in world.hosts if host is not slow and world.replica(host, 1)).crash()

    delay_link(world, slow, added_us)
    write(world, 20)

    assert slow.node.state.link_speed.is_slow
    assert (world.leads(1) is not slow, world.replica(slow, 1).raft.term - before) == (hands_over, int(hands_over))


@pytest.mark.parametrize("added_us", [700_000, 1_000_000, 1_500_000])  # With the last two, some seconds have no echo.
def test_one_of_the_last_two_nodes_hands_over_only_once_their_link_is_fast_again(world, added_us):
    leader, before = world.leads(1), world.replica(world.leads(1), 1).raft.term
    down, preferred = (host for host in world.hosts if host.up and host is not leader)
    down.crash()
    delay_link(world, leader, added_us)

    change(world, PlacementChange(1, (preferred.node_id, leader.node_id, down.node_id), pinned=True))
    world.wait(120 * SECOND_US)
    assert (world.leader(1), world.replica(leader, 1).raft.term) == (leader, before)
    world.network.added_us.clear()
    world.wait(10 * SECOND_US)

    assert world.leader(1) is preferred


def test_a_busy_partition_gets_a_third_voter_although_its_leader_stays_behind_a_slow_link(monkeypatch):
    monkeypatch.setattr("rewind_node.placement.replica_progress.CAUGHT_UP_LAG_MAX", 1)  # One entry stands for 100.
    world = SmallWorld(keep_trace=False, nodes=5, clients=8, elastic=True).bootstrap()
    write(world, 2)
    slow = world.leads(1)
    others = [host for host in world.hosts if host is not slow and world.replica(host, 1)]
    down, other = sorted(others, key=lambda host: world.replica(host, CONTROL) is not None)
    new = next(host for host in world.hosts if not world.replica(host, 1))
    down.crash()
    delay_link(world, slow, 700_000)

    for step in range(120):
        if step == 16:
            change(world, PlacementChange(1, (other.node_id, slow.node_id, new.node_id), pinned=True))
        world.begin(world.stream_in(1), client=world.clients[step % 8], timeout=60)
        world.wait(SECOND_US // 4)

    members = world.replica(other, 1).raft.membership.members.values()
    assert {member.node for member in members if member.voter} == {other.node_id, slow.node_id, new.node_id}


def test_without_a_slow_link_a_learner_needs_the_uncommitted_entries_too(monkeypatch):
    monkeypatch.setattr(replica_progress, "CAUGHT_UP_LAG_MAX", 1)
    monkeypatch.setattr("rewind_node.placement.reconfiguration.must_delay_joint_config", lambda *args: args[2].joint)
    world = SmallWorld(keep_trace=False, nodes=5, clients=4, elastic=True).bootstrap()
    leader = world.leads(1)
    state, raft = leader.node.state, world.replica(leader, 1).raft
    other = next(host for host in world.hosts if host is not leader and world.replica(host, 1))
    new = next(host for host in world.hosts if not world.replica(host, 1))
    change(world, PlacementChange(1, (leader.node_id, other.node_id, new.node_id), pinned=True))
    write(world, 5)
    world.wait(SECOND_US)
    learner = world.replica(new, 1).raft.replica
    assert learner in replica_progress.complete_replicas(state, raft) - set(raft.membership.voters)

    world.network.added_us = {host: 200_000 for host in world.hosts if host is not leader}
    for client in world.clients:
        world.begin(world.stream_in(1), client=client)
        world.wait(SECOND_US // 20)

    assert raft.progress(learner).match == raft.commit < raft.log.last_index - 1
    assert learner not in replica_progress.complete_replicas(state, raft)


@pytest.mark.parametrize(("labels", "is_named"), [({}, True), ({"zone": "far"}, False)])
def test_a_node_that_restarts_behind_a_slow_link_is_named_unless_it_has_moved(world, labels, is_named):
    slow, other, _ = world.hosts[:3]

    slow.crash()
    slow.labels, world.network.added_us[slow] = labels, 200_000
    slow.start()
    world.wait(16 * SECOND_US)

    assert named(other, "network") == [slow.name] * is_named


def test_no_leadership_moves_if_the_whole_network_slows_down(world):
    before = terms(world)

    world.network.added_us.update(dict.fromkeys(world.hosts, 100_000))
    write(world, 12)

    assert (terms(world), named(world.hosts[0], "network")) == (before, [])


def test_the_status_names_the_nodes_without_the_native_module_in_a_note(world):
    first, second, _ = world.hosts[:3]  # The third has not said which it uses.

    first.node.state.native, second.node.state.native = True, False
    world.wait(2 * SECOND_US)

    found = status(first.node.state)
    assert [node["native"] for node in found["nodes"]] == [True, False, None]
    assert [note.partition(",")[0] for note in found["notes"]] == [f"the native module is missing on {second.name}"]
    assert found["well"]
