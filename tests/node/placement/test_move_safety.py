"""The safety of acknowledged events while replicas move."""

import pytest

from rewind_cluster import feature_levels
from rewind_cluster.cluster_map import ClusterMap
from rewind_cluster.control_records import PlacementChange, PlacementConverged
from rewind_cluster.entry import EntryKind
from rewind_cluster.names import CONTROL
from rewind_cluster.planning import reconfiguration
from rewind_cluster.protocol.client_messages import Code
from rewind_cluster.raft.elections import Role
from rewind_cluster.raft.membership import Membership
from rewind_node.partition.applied.applying import apply_to_map
from rewind_node.placement.controller import Controller
from rewind_node.placement.replica_lifecycle import GRACE_US
from rewind_node.storage.base.layout import RAFT, U16, log_table


@pytest.fixture
def elastic(make_cluster):
    """Return a cluster of four hosts with one partition, which the last of them has no replica of."""
    cluster = make_cluster(4, partitions=1).start()
    cluster.until(lambda: all(host.state.map.level == feature_levels.PROGRAM for host in cluster.hosts))
    assert 1 not in cluster.hosts[3].state.replicas
    return cluster


def write(cluster, *changes):
    """Have changes of the map written, and wait until every host has them; return their index."""
    control = cluster.await_leader(CONTROL).state.control
    reported = []
    control.change(lambda: changes, lambda code, _: reported.append((code, control.map.index)))
    cluster.until(lambda: reported)
    assert reported[0][0] == Code.OK
    cluster.until(lambda: all(host.state.map.index >= reported[0][1] for host in cluster.hosts))
    return reported[0][1]


def place(cluster, *hosts):
    """Have the partition placed on these hosts."""
    return write(cluster, PlacementChange(1, [host.node_id for host in hosts], pinned=True))


def await_settled(cluster):
    """Wait until the group is where it should be, and all know it."""
    cluster.until(lambda: not any(host.state.map.moving for host in cluster.hosts))


def test_a_replica_id_is_never_reused_on_a_node(elastic):
    n1, n2, n3, n4 = elastic.hosts
    given = place(elastic, n1, n2, n4)
    await_settled(elastic)
    once = n4.state.replicas[1].raft.replica
    place(elastic, n1, n2, n3)
    await_settled(elastic)
    elastic.until(lambda: not n4.state.store.engine.count(log_table(1)), 2 * GRACE_US // 1000)
    n4.crash()
    n4.start()
    elastic.until(lambda: n4.state.control and not n4.core.replica_deletion.make_way(1))
    older = ClusterMap(n4.state.bootstrap_record)
    log = n4.state.control.raft.log
    for entry in log.slice(1, given, 1 << 30):
        apply_to_map(older, entry)
    n4.state.map = older  # as it is while partition 0 is replayed

    begun = n4.core.peer_protocol._creation.create_if_assigned(1, once)

    assert older.placement(1).replicas[n4.node_id] == once
    assert not begun


def test_a_full_node_deletes_a_replica_that_has_moved_without_the_grace_period(elastic):
    n1, n2, n3, n4 = elastic.hosts
    n3.full = True
    place(elastic, n1, n2, n4)
    await_settled(elastic)

    elastic.until(lambda: not n3.state.store.engine.count(log_table(1)), GRACE_US // 1000 // 4)


def test_data_is_kept_until_the_map_says_that_the_group_has_settled_without_it(elastic, monkeypatch):
    monkeypatch.setattr(Controller, "_converged", lambda _: [])
    n1, n2, n3, n4 = elastic.hosts
    index = place(elastic, n1, n2, n4)
    elastic.until(lambda: elastic.await_leader(1).state.converged.get(1) == index)

    elastic.turns(2 * GRACE_US // 1000)
    kept = 1 in n3.state.replicas
    write(elastic, PlacementConverged(1, index))
    elastic.until(lambda: 1 not in n3.state.replicas)

    assert kept


def test_a_leader_waits_while_its_map_is_older_than_the_placement_in_its_log(elastic):
    n1, n2, _, n4 = elastic.hosts
    leader = elastic.await_leader(1)
    raft = leader.state.replicas[1].raft
    newer = Membership(raft.membership.members, placement_index=10_000)
    raft.propose_membership(newer)

    place(elastic, n1, n2, n4)
    elastic.turns(3000)

    assert elastic.await_leader(1).state.replicas[1].raft.membership == newer
    assert 1 not in n4.state.replicas


def test_a_group_that_has_not_seen_its_newest_placement_is_not_reported_as_converged(elastic):
    n1, n2, n3, n4 = elastic.hosts
    place(elastic, n1, n2, n4)
    newest = place(elastic, n1, n2, n3)

    await_settled(elastic)

    assert elastic.hosts[0].state.map.converged(1).index == newest
    assert elastic.await_leader(1).state.replicas[1].raft.membership.placement_index == newest


def test_a_new_leader_demotes_no_voter_that_has_had_no_time_to_respond(elastic):
    old = elastic.await_leader(1)
    n4 = elastic.hosts[3]
    late, other = (host for host in elastic.hosts[:3] if host is not old)
    place(elastic, n4, late, other)
    elastic.until(lambda: 1 in n4.state.replicas and n4.state.replicas[1].raft.role is Role.LEADER)

    elastic.cut(n4, late)
    elastic.turns(100)  # far less than an election takes
    elastic.heal()
    await_settled(elastic)

    log = n4.state.replicas[1].raft.log
    entries = [entry for entry in log.slice(1, log.last_index, 1 << 30) if entry.kind is EntryKind.MEMBERSHIP]
    voters = [
        [member.node for member in Membership.unpack(entry.body).members.values() if member.voter] for entry in entries
    ]
    assert all(late.node_id in each for each in voters)


@pytest.mark.parametrize("is_same_cluster", [True, False])
def test_a_withdrawn_replica_stays_out_of_service_after_a_restart_without_the_map(elastic, is_same_cluster):
    n1, n2, n3, n4 = elastic.hosts
    place(elastic, n1, n2, n4)
    elastic.until(lambda: 1 not in n3.state.replicas)
    store = n3.state.store
    if not is_same_cluster:
        store.put_node_value("withdrawn:1", store.node_value("withdrawn:1") + b"before a recovery")
        store.commit()
    n3.crash()
    store.engine.put(RAFT, [(U16.pack(CONTROL), b"not what it was")])
    store.commit()

    n3.start()
    n3.turn()

    assert CONTROL in n3.state.repairs
    assert (1 not in n3.state.replicas) == is_same_cluster


@pytest.mark.parametrize("damage", ["none", "before it left", "of its vote since"])
def test_a_replica_that_comes_back_in_time_goes_on_with_its_log_unless_that_is_damaged(elastic, named, damage):
    n1, n2, n3, n4 = elastic.hosts
    names = [f"{number}".ljust(10_000) for number in range(2)]
    elastic.client("early").append("order", named(names[0]))
    old = n3.state.replicas[1]
    elastic.until(lambda: old.logged_bytes > 10_000)
    place(elastic, n1, n2, n4)
    if damage == "before it left":
        n3.state.touch(old).quarantine("a bit has flipped")
        elastic.until(lambda: n3.state.repairs.get(1)).give_up("it stays so")
    elastic.until(lambda: 1 not in n3.state.replicas and not n3.state.repairs)
    if damage == "of its vote since":
        n3.state.store.engine.put(RAFT, [(U16.pack(1), b"not what it was")])
    elastic.client("late").append("order", named(names[1]))

    place(elastic, n1, n2, n3)
    await_settled(elastic)

    new = n3.state.replicas[1]
    assert new.raft.replica > old.raft.replica
    assert new.logged_bytes // 10_000 == (1 if damage == "none" else 2)
    assert elastic.client().read("order", host=n3, fresh=False) == names
    assert not n3.core.replica_deletion._scheduled


@pytest.mark.parametrize(("stays", "lost_for_ms"), [(True, 0), (False, 0), (False, 400)])
def test_a_disk_lost_unnoticed_while_a_voter_is_away_does_not_cost_a_moving_group_its_majority(
    elastic, monkeypatch, stays, lost_for_ms
):
    leader, n4 = elastic.await_leader(1), elastic.hosts[3]
    away, lost = (host for host in elastic.hosts[:3] if host is not leader)
    with monkeypatch.context() as patch:
        patch.setattr(reconfiguration, "begin_joint", lambda *_: None)  # as during a long copy
        place(elastic, leader, n4, away if stays else lost)
        away.paused = True
        elastic.turns(1200)
        raft = leader.state.replicas[1].raft
        elastic.until(lambda: raft.progress(lost.state.replicas[1].raft.replica).heard_us == elastic.now_us)
        lost.paused = True
        elastic.turns(lost_for_ms)
    elastic.turns(1500)

    away.paused = False

    elastic.await_leader(1)


@pytest.mark.parametrize("lost", range(4))
@pytest.mark.parametrize("step", ["into the joint membership", "out of it"])
def test_any_disk_may_be_lost_in_the_turn_in_which_votes_change(elastic, named, step, lost):
    leader, n4 = elastic.await_leader(1), elastic.hosts[3]
    raft, stays = leader.state.replicas[1].raft, next(host for host in elastic.hosts if host is not leader)
    elastic.client("early").append("order", named("a"))
    control = elastic.await_leader(CONTROL).state.control
    control.change(
        lambda: [PlacementChange(1, [host.node_id for host in (leader, stays, n4)], pinned=True)], lambda *_: None
    )
    elastic.until(lambda: raft.membership.joint)
    if step == "out of it":
        elastic.until(lambda: not raft.membership.joint)

    elastic.hosts[lost].wipe()
    elastic.turns(3000)

    assert elastic.client("late").append("order", named("b"), 1)[0] == Code.OK


def test_two_future_voters_that_have_missed_a_heartbeat_are_not_counted_on(elastic, monkeypatch):
    leader, n4 = elastic.await_leader(1), elastic.hosts[3]
    stays = next(host for host in elastic.hosts if host is not leader)
    with monkeypatch.context() as patch:
        patch.setattr(reconfiguration, "begin_joint", lambda *_: None)
        place(elastic, leader, stays, n4)
        elastic.turns(500)
        stays.paused = n4.paused = True
        elastic.turns(300)

    elastic.turns(3000)

    assert elastic.leader(1) is leader


def test_a_replica_whose_node_came_back_while_it_was_no_member_can_lead_again(elastic, monkeypatch):
    monkeypatch.setattr(Controller, "_converged", lambda _: [])  # so it keeps its ID
    leader, n4 = elastic.await_leader(1), elastic.hosts[3]
    away, stays = (host for host in elastic.hosts[:3] if host is not leader)
    raft, transfer_target = leader.state.replicas[1].raft, away.state.replicas[1].raft.replica
    for host in (leader, stays):
        host.core.replicas.node_dropped(away.node_id, rerouted=False)
    place(elastic, leader, stays, n4)
    elastic.until(lambda: transfer_target not in stays.state.replicas[1].raft.membership.members)
    for host in (leader, stays):
        host.core.replicas.node_connected(away.node_id)
    index = place(elastic, away, leader, stays)
    elastic.until(lambda: leader.state.converged.get(1) == index)

    raft.transfer(transfer_target, elastic.now_us)
    elastic.turns(4000)

    assert elastic.await_leader(1) is away
