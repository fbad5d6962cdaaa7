"""Which nodes push the map to their clients after a change."""

import pytest

from rewind_cluster.control_records import PlacementChange
from rewind_cluster.names import CONTROL
from rewind_cluster.protocol.client_messages import CreateContext, MapIs, SetRetention


@pytest.fixture
def client(make_cluster):
    cluster = make_cluster(6).start()
    cluster.turns(1500)
    client = cluster.client()
    for host in cluster.hosts:
        client.hello(host)
    return client


def announcers(client):
    client.cluster.turns(2500)
    return sorted(host.name for host, message, _ in client.received if isinstance(message, MapIs))


def test_a_new_context_is_not_announced(client):
    client.ask(client.cluster.leader(CONTROL), CreateContext, "shop", False, client.deadline_us)

    assert announcers(client) == []


def test_a_retention_is_announced_by_all(client):
    client.ask(client.cluster.leader(CONTROL), SetRetention, name="default", max_age_us=0, max_events=1000)

    assert len(announcers(client)) == 6


def test_a_move_is_announced_once_by_the_old_and_the_new_nodes(client):
    move = PlacementChange(1, [host.node_id for host in client.cluster.hosts[1:4]], pinned=True)

    client.cluster.leader(CONTROL).state.control.change(lambda: [move], lambda *_: None)

    assert announcers(client) == ["n1", "n2", "n3", "n4"]


def test_every_node_answers_with_the_new_replicas_after_a_move(client):
    hosts = client.cluster.hosts
    move = PlacementChange(1, [host.node_id for host in hosts[1:4]], pinned=True)

    client.cluster.leader(CONTROL).state.control.change(lambda: [move], lambda *_: None)
    client.cluster.turns(2500)

    assert all(set(host.core.client_protocol.map_message(1).replicas[1].node_ids) == {*move.nodes} for host in hosts)


def test_a_new_node_is_announced_by_all(client):
    client.cluster.add_host("n7").start()

    assert len(set(announcers(client))) == 6
