"""Feature levels: released and new nodes side by side, and the increase once all are new."""

import msgpack
import pytest
from node_storage.corruption import flip

from rewind_cluster import feature_levels
from rewind_cluster.entry import EntryKind
from rewind_cluster.names import CONTROL
from rewind_cluster.protocol.client_messages import Operate, OperateDone
from rewind_cluster.raft.membership import MEMBER_FIELDS
from rewind_cluster.records import RecordKind, iterate_body
from rewind_node.health.status import status
from rewind_node.health.work import UNREAD
from rewind_node.partition.repair import Repair
from rewind_node.placement import controller
from rewind_node.storage.base.layout import RAFT, U16


@pytest.fixture(autouse=True)
def soon(monkeypatch):
    """Let the level rise after three seconds of all being well."""
    monkeypatch.setattr(controller, "LEVEL_INCREASE_DELAY_US", 3_000_000)


def restart(cluster, host, level):
    """Start a host again with a program of another level."""
    host.crash()
    host.level = level
    cluster.turns(500)
    host.start()
    cluster.until(lambda: all(cluster.leader(partition) for partition in range(cluster.partitions + 1)))


def entries(host, partition):
    """Return the entries of a partition's log."""
    log = host.state.replicas[partition].raft.log
    return log.slice(1, log.last_index, 1 << 30)


def newer_than_released(host):
    """Return what of a host's logs nodes of the released version do not know."""
    found = []
    for partition in host.state.replicas:
        for entry in entries(host, partition):
            if entry.kind is EntryKind.MEMBERSHIP:
                found += [row for row in msgpack.unpackb(entry.body) if len(row) > MEMBER_FIELDS]
            elif entry.kind is EntryKind.RECORDS and partition == CONTROL:
                kinds = [record.kind for record in iterate_body(entry.body)]
                found += [kind for kind in kinds if kind not in (RecordKind.CONTEXT, RecordKind.NODE)]
    return found


def test_a_cluster_bootstrapped_by_nodes_of_level_2_starts_at_level_2(make_cluster):
    cluster = make_cluster(3, level=feature_levels.PLACES).start()

    cluster.until(lambda: all(host.state.map.level == feature_levels.PLACES for host in cluster.hosts))


def test_nothing_new_is_written_while_one_node_is_of_the_released_version(make_cluster):
    cluster = make_cluster(3, level=feature_levels.FIRST).start()
    for host in cluster.hosts[:2]:
        restart(cluster, host, feature_levels.PLACES)
    cluster.level = feature_levels.PLACES
    cluster.add_host("n4").start()

    cluster.turns(8000)

    assert {host.state.map.level for host in cluster.hosts} == {feature_levels.FIRST}
    assert {node.level for node in cluster.hosts[0].state.map.nodes.values()} == {
        feature_levels.FIRST,
        feature_levels.PLACES,
    }
    assert [newer_than_released(host) for host in cluster.hosts] == [[], [], [], []]


def test_the_level_rises_when_all_nodes_are_upgraded_and_all_has_been_well_for_a_while(make_cluster):
    cluster = make_cluster(3, level=feature_levels.FIRST).start()
    for host in cluster.hosts:
        restart(cluster, host, feature_levels.PLACES)
    cluster.turns(2000)
    early = {host.state.map.level for host in cluster.hosts}

    cluster.until(lambda: all(host.state.map.level == feature_levels.PLACES for host in cluster.hosts))

    assert early == {feature_levels.FIRST}


def test_the_level_does_not_rise_while_a_node_is_away(make_cluster):
    cluster = make_cluster(3, level=feature_levels.FIRST).start()
    for host in cluster.hosts:
        restart(cluster, host, feature_levels.PLACES)
    cluster.until(lambda: cluster.hosts[0].state.map.possible_level() == feature_levels.PLACES)
    cluster.hosts[2].crash()

    cluster.turns(8000)

    assert cluster.hosts[0].state.map.level == feature_levels.FIRST


@pytest.mark.parametrize("on_controller", [False, True])
def test_a_replica_that_has_lost_its_vote_does_not_hold_down_the_level_that_replaces_it(make_cluster, on_controller):
    cluster = make_cluster(3, level=feature_levels.FIRST).start()
    damaged = cluster.hosts[0]
    damaged.crash()
    flip(damaged, RAFT, U16.pack(1))
    damaged.start()
    for host in cluster.hosts:
        restart(cluster, host, feature_levels.PLACES)
    cluster.turns(500)
    old, new = cluster.await_leader(CONTROL).state, damaged if on_controller else cluster.hosts[1]
    old.touch(old.control).raft.transfer(new.state.control.raft.replica, cluster.now_us)
    cluster.until(lambda: cluster.leader(CONTROL) is new)
    assert damaged.state.repairs[1].unrepairable

    cluster.until(lambda: 1 in damaged.state.replicas and not status(damaged.state)["attention"], 10_000)

    assert damaged.state.map.level == feature_levels.PLACES


@pytest.mark.parametrize("partition", [CONTROL, 1])
def test_a_lost_vote_in_partition_0_or_a_running_repair_holds_the_level_down(make_cluster, monkeypatch, partition):
    monkeypatch.setattr(Repair, "work", lambda _: None)  # it takes long
    cluster = make_cluster(3, level=feature_levels.FIRST).start()
    for host in cluster.hosts:
        restart(cluster, host, feature_levels.PLACES)
    damaged, other, _ = cluster.hosts
    if partition == CONTROL:
        damaged.crash()
        flip(damaged, RAFT, U16.pack(CONTROL))
        damaged.start()
    else:
        damaged.state.touch(damaged.state.replicas[partition]).quarantine("a bit is flipped")

    cluster.turns(8000)

    assert damaged.state.repairs[partition].unrepairable == (partition == CONTROL)
    assert other.state.map.possible_level() == feature_levels.PLACES
    assert other.state.map.level == feature_levels.FIRST


def test_a_node_that_came_before_the_level_rose_gets_replicas_then(make_cluster):
    cluster = make_cluster(3, partitions=3, level=feature_levels.FIRST).start()
    for host in cluster.hosts:
        restart(cluster, host, feature_levels.PLACES)
    cluster.level = feature_levels.PLACES
    late = cluster.add_host("n4")
    late.start()
    cluster.until(lambda: late.state.joining)

    cluster.until(lambda: late.state.replicas.keys() - {CONTROL}, 60_000)

    assert not late.state.joining


def operate(cluster, verb, **arguments):
    """Ask for something as an operator does, and return the answer."""
    client, leader = cluster.client(f"operator-{cluster.now_us}"), cluster.await_leader(CONTROL)
    client.hello(leader)
    return client.ask(leader, Operate, verb=verb, arguments=arguments, dry_run=False)[0]


def hold_level(cluster, value):
    """Set `hold-level`."""
    answer = operate(cluster, "set", name="hold-level", value=value)
    assert isinstance(answer, OperateDone), answer


def levels_of(cluster):
    """Return the levels that the hosts take their cluster to have."""
    return {host.state.map.level for host in cluster.hosts}


def test_a_removal_does_not_raise_the_level_over_a_node_that_was_just_stopped(make_cluster):
    cluster = make_cluster(5, partitions=1, factor=5, level=feature_levels.FIRST).start()
    *upgraded, dead = cluster.hosts
    dead.crash()
    for host in upgraded:
        restart(cluster, host, feature_levels.PLACES)
    cluster.turns(6000)
    leader = cluster.leader(CONTROL)
    stopped = next(host for host in upgraded if host is not leader)

    stopped.crash()
    refusal = operate(cluster, "node remove", node=dead.name, replicas="3")
    meanwhile = leader.state.map.level
    stopped.start()
    cluster.turns(1000)
    operate(cluster, "node remove", node=dead.name, replicas="3")

    assert (meanwhile, leader.state.map.level) == (feature_levels.FIRST, feature_levels.PLACES)
    assert refusal.text.startswith(f"{stopped.name} may be going back")


@pytest.fixture
def later(monkeypatch):
    """Return the level of a program that is two levels further than this one."""
    monkeypatch.setattr(feature_levels, "PROGRAM", feature_levels.PROGRAM + 2)
    return feature_levels.PROGRAM


@pytest.mark.parametrize("first", [feature_levels.FIRST, feature_levels.PLACES])
def test_a_level_that_is_held_stays_over_restarts_and_then_rises_by_several_at_once(make_cluster, later, first):
    cluster = make_cluster(3, partitions=1, level=first).start()
    cluster.until(lambda: levels_of(cluster) == {first})

    hold_level(cluster, "yes")
    for host in cluster.hosts:
        restart(cluster, host, later)
    cluster.turns(5000)
    held, written = levels_of(cluster), newer_than_released(cluster.hosts[0])
    hold_level(cluster, "no")
    cluster.until(lambda: first not in levels_of(cluster))

    assert (held, levels_of(cluster)) == ({first}, {later})
    assert bool(written) == (first > feature_levels.FIRST)


def test_the_level_rises_only_as_far_as_the_oldest_node_knows(make_cluster, later):
    cluster = make_cluster(3, partitions=1, level=feature_levels.FIRST).start()
    for host, level in zip(cluster.hosts, (later, later - 1, later), strict=True):
        restart(cluster, host, level)

    cluster.until(lambda: feature_levels.FIRST not in levels_of(cluster))

    assert levels_of(cluster) == {later - 1}


def test_a_new_node_that_lacks_the_clusters_level_is_let_in_only_once_it_is_upgraded(make_cluster):
    cluster = make_cluster(3, partitions=1, level=feature_levels.PLACES).start()
    cluster.until(lambda: levels_of(cluster) == {feature_levels.PLACES})
    known, old = cluster.hosts[0].state.map.nodes, cluster.add_host("n4")
    old.level = feature_levels.FIRST

    old.start()
    cluster.turns(1500)
    let_in = old.node_id in known
    restart(cluster, old, feature_levels.PLACES)
    cluster.until(lambda: old.node_id in known)

    assert not let_in


def test_a_node_that_has_just_joined_says_nothing_of_upgrades(make_cluster):
    cluster = make_cluster(1, level=feature_levels.PLACES).start()
    late = cluster.add_host("n2")
    late.start()
    cluster.until(lambda: late.state.map)

    reported = status(late.state)

    assert reported["work"] == [UNREAD]
    assert not any(word in line for line in reported["attention"] for word in ("upgrade", "version"))
