"""Clients from which nothing comes for a while: on a slow link a large message takes longer than any ping."""

import pytest

from rewind_cluster.protocol.client_messages import GetVersion, HelloRequired, Pong, VersionIs

LONG_TURNS = 20_000  # seven times as long as a client is trusted without being probed


@pytest.fixture
def client(cluster):
    return cluster.client()


@pytest.mark.slow
def test_a_silent_connected_client_keeps_its_state_and_is_probed(cluster, client):
    host = cluster.hosts[0]
    client.hello(host)

    cluster.turns(LONG_TURNS)
    heard = [message for _, message, _ in client.received if isinstance(message, Pong)]
    client.send(host, GetVersion(1, 1, 1, "order-1", False, 0, client.deadline_us))

    assert client.await_message(lambda message: isinstance(message, VersionIs), host)
    assert 10 <= len(heard) <= LONG_TURNS / 1000, "often enough for a client that counts unanswered pings, no more"
    assert all(pong.is_probe for pong in heard)


def test_the_state_of_a_client_that_is_gone_ends_within_seconds(cluster, client):
    host = cluster.hosts[0]
    client.hello(host)
    del cluster.clients[client.route(host)]

    cluster.turns(3000)

    assert len(host.core.client_protocol) == 0


def test_a_client_that_is_silent_for_longer_than_any_message_takes_is_forgotten(cluster, client, monkeypatch):
    monkeypatch.setattr("rewind_node.core.handlers.client_protocol.SILENCE_US_MAX", 5_000_000)
    host = cluster.hosts[0]
    client.hello(host)

    cluster.turns(5200)
    client.send(host, GetVersion(1, 1, 1, "order-1", False, 0, client.deadline_us))

    assert client.await_message(lambda message: isinstance(message, HelloRequired), host)
