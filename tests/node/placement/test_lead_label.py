"""The label `lead=no`: such a node leads only when no other can."""

import pytest

from rewind_cluster.control_records import NodeState, StateChange
from rewind_cluster.names import CONTROL
from rewind_node.health.status import status
from rewind_node.placement import leader_transfer


@pytest.fixture
def labelled(make_cluster, monkeypatch):
    """Return a function that starts a cluster with the label on the last hosts. Nodes are stable after 3 s."""
    monkeypatch.setattr(leader_transfer, "STEADY_US", 3_000_000)

    def start(hosts, count, **options):
        cluster = make_cluster(hosts, partitions=4, **options)
        for host in cluster.hosts[hosts - count :]:
            host.labels = {"lead": "no"}
        return cluster.start()

    return start


def leaders(cluster):
    return sorted(host.name if (host := cluster.leader(partition)) else "" for partition in range(1, 5))


def set_state(cluster, host, state):
    cluster.await_leader(CONTROL).state.control.change(lambda: [StateChange(host.node_id, state)], lambda *_: None)


def test_leaderships_leave_labelled_nodes_which_take_over_while_the_other_is_down(labelled):
    cluster = labelled(3, 2)
    near = cluster.hosts[0]
    cluster.until(lambda: near.core.leads == 5 and status(near.state)["well"])

    near.crash()
    cluster.until(lambda: all(leaders(cluster)), 3000)
    near.start()

    cluster.until(lambda: near.core.leads == 5 and status(near.state)["well"])


def test_labelled_nodes_lead_while_the_other_is_drained(labelled):
    cluster = labelled(3, 2)
    near = cluster.hosts[0]
    cluster.until(lambda: near.core.leads == 5)

    set_state(cluster, near, NodeState.DRAINED)
    cluster.until(lambda: leaders(cluster) == ["n2", "n2", "n3", "n3"])
    set_state(cluster, near, NodeState.ACTIVE)

    cluster.until(lambda: leaders(cluster) == ["n1"] * 4)


def test_a_node_that_is_drained_hands_over_to_one_without_the_label(labelled):
    cluster = labelled(5, 3, factor=5)
    cluster.until(lambda: leaders(cluster) == ["n1", "n1", "n2", "n2"])

    set_state(cluster, cluster.hosts[0], NodeState.DRAINED)
    cluster.until(lambda: all(leaders(cluster)) and "n1" not in leaders(cluster))

    assert leaders(cluster) == ["n2"] * 4


def test_while_the_preferred_leader_is_down_another_node_without_the_label_leads(labelled):
    cluster = labelled(5, 3, factor=5)
    first, second = cluster.hosts[:2]
    cluster.until(lambda: leaders(cluster) == ["n1", "n1", "n2", "n2"])

    first.crash()
    second.crash()
    cluster.until(lambda: all(leaders(cluster)))
    second.start()

    cluster.until(lambda: leaders(cluster) == ["n2"] * 4)


def test_a_label_that_is_set_by_a_rolling_restart_takes_effect_and_ends_with_another(labelled):
    cluster = labelled(3, 0)

    def restart_with(labels):
        for host in cluster.hosts[1:]:
            cluster.until(lambda: status(cluster.hosts[0].state)["well"])
            host.crash()
            host.labels = labels
            host.start()
            cluster.turns(100)

    restart_with({"lead": "no"})
    cluster.until(lambda: leaders(cluster) == ["n1"] * 4 and not status(cluster.hosts[0].state)["work"])
    restart_with({})

    cluster.until(lambda: set(leaders(cluster)) == {"n1", "n2", "n3"})


@pytest.mark.parametrize(
    ("hosts", "count", "note"),
    [(3, 3, "all nodes have the label lead=no"), (5, 4, "only nodes with the label lead=no can lead partition")],
)
def test_the_status_says_where_the_label_has_no_effect(labelled, hosts, count, note):
    cluster = labelled(hosts, count)

    cluster.until(lambda: status(cluster.hosts[0].state)["well"])

    assert any(line.startswith(note) for line in status(cluster.hosts[0].state)["notes"])
