"""No second cluster by accident, and no harm from addresses that another cluster has taken over."""

import pytest

from rewind_cluster import feature_levels
from rewind_cluster.control_records import NodeState, StateChange
from rewind_cluster.names import CONTROL
from rewind_cluster.protocol.client_messages import Code
from rewind_cluster.protocol.nodes import NodeInfo
from rewind_node.config.options import Bootstrap, Plan
from rewind_node.formation.bootstrap import NEVER_BOOTSTRAPS, Bootstrapper
from rewind_node.formation.other_clusters import CLAIM_US, BootstrapRevoked
from rewind_node.health.status import status
from rewind_node.network.peers import Seed


@pytest.fixture
def grown(make_cluster):
    """Return a cluster that n1 has bootstrapped as the sole seed, and n2 and n3 have joined."""
    cluster = make_cluster(1, partitions=1).start()
    for name in ("n2", "n3"):
        cluster.add_host(name).start()
    n3 = cluster.hosts[2].state
    cluster.until(lambda: n3.map and len(n3.map.converged(1).nodes) == len(n3.membership(CONTROL).voters) == 3)
    return cluster


def bootstrap_behind_the_others(cluster):
    """Give n1 a new disk while the others are paused, and return it once it leads a cluster of its own."""
    n1, *others = cluster.hosts
    n1.wipe()
    pause(others, paused=True)
    n1.start()
    cluster.await_leader(1)
    cluster.turns(300)
    return n1


def pause(hosts, *, paused):
    for host in hosts:
        host.paused = paused


def attention(host):
    return "\n".join([*status(host.state)["attention"], *host.state.warnings.get("other clusters", ())])


def remove(cluster, host, among):
    control = cluster.until(lambda: next((each.state.control for each in among if each.state.control.idle), None))
    control.change(lambda: [StateChange(host, NodeState.LEAVING)], lambda *_: None)
    cluster.until(lambda: all(host in each.state.map.removed for each in among))


def test_a_sole_seed_bootstraps_by_itself_after_a_moment(make_cluster):
    cluster = make_cluster(1)
    cluster.hosts[0].start(bootstrap=Bootstrap.AUTO)

    cluster.until(lambda: cluster.leader(1), 2500)


def test_a_node_that_may_never_bootstrap_says_what_it_waits_for(make_cluster):
    cluster = make_cluster(1)
    cluster.hosts[0].start(bootstrap=Bootstrap.NEVER)

    cluster.turns(5000)

    assert (cluster.hosts[0].state.cluster_id, cluster.hosts[0].state.bootstrap_blockers) == ("", [NEVER_BOOTSTRAPS])


@pytest.mark.slow
def test_a_sole_seed_with_a_new_disk_joins_the_members_that_dial_it_in_time(grown):
    n1, *others = grown.hosts
    n1.wipe()
    pause(others, paused=True)
    n1.start(bootstrap=Bootstrap.AUTO)
    grown.turns(1500)

    pause(others, paused=False)

    grown.until(lambda: 1 in n1.state.replicas)
    assert n1.state.cluster_id == others[0].state.cluster_id


@pytest.mark.slow
@pytest.mark.parametrize("seeds", [("host1:7071",), ("host1:7071", "host2:7071", "host3:7071")])
def test_a_removed_sole_seed_that_starts_empty_waits_and_names_the_seeds_to_join(grown, seeds):
    grown.add_host("n4").start()
    n1, *others = grown.hosts
    grown.until(lambda: len(n1.state.map.nodes) == 4 and others[-1].state.control)
    for host in others:
        host.crash()
        host.start(seeds=seeds)
    gone = n1.node_id
    n1.wipe()
    remove(grown, gone, others)
    grown.turns(2100)

    start_alone(grown, n1)

    assert n1.state.cluster_id == ""
    advised = n1.state.bootstrap_blockers[0].partition("--seeds ")[2].partition(";")[0]
    n1.crash()
    n1.start(seeds=(advised,))
    grown.until(lambda: n1.node_id in others[0].state.map.nodes)


def test_an_accidental_cluster_that_was_never_written_is_discarded(grown):
    bootstrap_behind_the_others(grown)

    pause(grown.hosts, paused=False)

    with pytest.raises(BootstrapRevoked, match=grown.hosts[1].state.cluster_id):
        grown.turns(2000)


@pytest.mark.slow
def test_an_accidental_cluster_with_events_keeps_them_refuses_more_and_both_clusters_say_so(grown, named):
    n1, n2, n3 = bootstrap_behind_the_others(grown), *grown.hosts[1:]
    client = grown.client()
    client.append("order-1", named("a"))

    pause(grown.hosts, paused=False)
    grown.turns(CLAIM_US // 1000 + 2000)

    assert client.append("order-1", named("b"), host=n1)[0] == Code.NOT_READY
    assert client.read("order-1", host=n1) == ["a"]
    assert not status(n1.state)["ready"]
    assert f"cluster {n2.state.cluster_id} also has n1 as a member" in attention(n1)
    assert all(f"another cluster ({n1.state.cluster_id}) answers at host1:7071" in attention(each) for each in (n2, n3))

    n2.crash()
    n3.crash()
    grown.until(lambda: not n1.state.conflict)
    assert client.append("order-1", named("b"), host=n1, epoch=2)[0] == Code.OK


@pytest.fixture
def reused(make_cluster):
    """Return a cluster from which the seed n1 was removed. That host is down, with an empty disk."""
    cluster = make_cluster(4, partitions=1).start()
    n1, *others = cluster.hosts
    cluster.until(lambda: all(host.state.map.level == feature_levels.PROGRAM for host in cluster.hosts))
    gone = n1.node_id
    n1.wipe()
    remove(cluster, gone, others)
    return cluster


def start_alone(cluster, host):
    host.start(seeds=(host.peer_address,), bootstrap=Bootstrap.AUTO)
    cluster.turns(3000)


def test_members_that_reach_each_other_stop_dialling_a_removed_seed(reused):
    reused.turns(1100)

    assert not any("host1:7071" in host.state.peers.dialled for host in reused.hosts[1:])


def test_a_new_cluster_at_a_removed_seeds_address_is_left_alone_while_a_member_is_missed(reused):
    n1, n2, _, n4 = reused.hosts
    n4.crash()

    start_alone(reused, n1)

    assert n1.state.cluster_id not in ("", n2.state.cluster_id)
    assert list(n1.state.map.nodes) == [n1.node_id]
    assert n1.node_id not in n2.state.map.nodes
    assert status(n1.state)["ready"]
    assert "host1" not in attention(n2)


@pytest.mark.parametrize("seed", ["host1:7071", "host1:7070"], ids=["as advertised", "spelled otherwise"])
def test_a_member_that_restarts_alone_is_not_ended_by_another_cluster_at_its_seed(reused, seed):
    n1, n2, *others = reused.hosts
    start_alone(reused, n1)
    n2.crash()
    n2.start(seeds=(seed,))
    reused.turns(300)
    for host in (n2, *others):
        host.crash()

    n2.start(seeds=(seed,))
    reused.turns(5000)

    assert n2.state.peers.links[seed].foreign_cluster == n1.state.cluster_id


def test_a_new_node_whose_seeds_belong_to_two_clusters_joins_neither(reused):
    n1, n2, *_ = reused.hosts
    start_alone(reused, n1)
    late = reused.add_host("n5")

    late.start()
    reused.turns(3000)

    assert late.state.cluster_id == ""
    assert late.state.bootstrap_blockers[0].endswith("start this node with the --seeds of one cluster only")
    assert late.node_id not in {*n1.state.map.nodes, *n2.state.map.nodes}


def test_a_new_node_joins_though_one_of_its_seeds_is_gone(reused):
    late = reused.add_host("n5")

    late.start()

    reused.until(lambda: late.node_id in reused.hosts[1].state.map.nodes, 3000)


def test_a_node_that_was_started_before_the_bootstrap_joins_through_any_seed(make_cluster):
    cluster = make_cluster(3)
    early = cluster.add_host("n4")
    for host in cluster.hosts[1:3]:
        host.start()
    early.start(seeds=cluster.seeds[2:])
    cluster.turns(300)

    cluster.hosts[0].start()

    cluster.until(lambda: early.state.control is not None, 5000)


def test_the_bootstrap_record_spreads_the_first_voters_of_partition_0_over_zones():
    me, *others = (
        NodeInfo(name, name, f"{name}:1", f"{name}:2", f"{name}:3", {"zone": zone})
        for name, zone in {"n1": "a", "n2": "a", "n3": "b", "n4": "c"}.items()
    )
    plan = Plan(tuple(each.peer_address for each in (me, *others)), 2, 3)

    bootstrap_record = Bootstrapper(me, plan).create_record(
        {each.peer_address: Seed(each, plan, "") for each in others}, lambda: "id"
    )

    assert set(bootstrap_record.initial_placement(CONTROL).nodes) == {"n1", "n3", "n4"}


def test_nodes_that_are_named_after_their_machines_start_with_one_replica_on_each_machine():
    me, *others = (
        NodeInfo(name, name, f"{name}:1", f"{name}:2", f"{name}:3", {"host": name[0]})
        for name in (f"{host}{number}" for host in "abc" for number in range(4))
    )
    plan = Plan(tuple(each.peer_address for each in (me, *others)), 12, 3)

    bootstrap_record = Bootstrapper(me, plan).create_record(
        {each.peer_address: Seed(each, plan, "") for each in others}, lambda: "id"
    )

    for partition in range(1, 13):
        assert {name[0] for name in bootstrap_record.initial_placement(partition).nodes} == set("abc")
