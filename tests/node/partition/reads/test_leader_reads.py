"""Reads at a leader without a read-index round: they include all that it and its predecessors have acknowledged."""

import pytest

from rewind_cluster.protocol.client_messages import Code, GetVersion, LeaderIs, ReadStream
from rewind_node.partition.data_partition import DataPartition

STREAM = "order-1"


@pytest.fixture
def cluster(make_cluster):
    return make_cluster(3, partitions=1).start()


@pytest.fixture
def client(cluster, named):
    """Return a client of a stream with three events, which all nodes have in their caches."""
    client = cluster.client()
    client.append(STREAM, named("x", "y", "z"))
    for host in cluster.hosts:
        client.hello(host)
        for _ in range(2):
            client.read(STREAM, host=host, fresh=False, at_least=1)
    return client


def send_read(client, host):
    client.send(host, ReadStream(99, 1, 1, STREAM, 0, 1000, 1 << 40, False, False, 0, client.deadline_us))


def answer(client):
    return client.await_message(lambda message: getattr(message, "request", 0) == 99)[0]


def elect(cluster):
    """Return a new leader, in the turn in which it has won."""
    return cluster.until(lambda: next((h for h in cluster.hosts if h.node and h.state.replicas[1].raft.led_term), None))


def isolate(cluster, host):
    for other in cluster.hosts:
        cluster.cut(host, other)


def test_a_cached_stream_needs_neither_followers_nor_the_read_queue(cluster, client, monkeypatch):
    isolate(cluster, cluster.leader(1))
    monkeypatch.delattr(DataPartition, "read")

    send_read(client, cluster.leader(1))

    assert answer(client).version == 3


def test_a_leader_first_applies_what_it_has_acknowledged(cluster, client, named, monkeypatch):
    with monkeypatch.context() as slow_disk:
        slow_disk.setattr(DataPartition, "may_apply", lambda *_: False)
        slow_disk.setattr(DataPartition, "apply_steady", lambda _: None)
        assert client.append(STREAM, named("b"))[0] == Code.OK
        send_read(client, cluster.leader(1))
        cluster.turns(5)

    assert answer(client).version == 4


@pytest.mark.parametrize("restarts", [False, True])
def test_a_new_leader_does_not_miss_what_its_predecessor_has_acknowledged(cluster, client, named, restarts):
    old = cluster.leader(1)
    for host in cluster.hosts:
        host.state.replicas[1].raft.listen(0, cluster.now_us)
    cluster.turns(450)  # The leader learns that its followers no longer listen for commits.
    client.append(STREAM, named("b"))
    old.crash()
    for host in cluster.hosts if restarts else ():
        host.crash()
        host.start()
        client.hello(host)
    new = elect(cluster)
    assert new.state.replicas[1].index.position(1) < 4

    send_read(client, new)

    assert answer(client).code == Code.NOT_READY if restarts else answer(client).version == 4


def test_an_isolated_leader_tells_its_clients_when_it_steps_down(cluster, client):
    old = cluster.leader(1)
    isolate(cluster, old)

    notice, _ = client.await_message(lambda message: isinstance(message, LeaderIs) and message.partition == 1, old)

    assert notice.node_id == ""
    assert client.read(STREAM, host=old, fresh=False) == ["x", "y", "z"]  # as with `consistency="any"`


def test_a_restarted_leader_refuses_a_read_that_is_only_for_the_leader(cluster, client, named):
    old = cluster.leader(1)
    client.append(STREAM, named("b"))
    for host in cluster.hosts:
        host.crash()
    old.start()
    client.hello(old)

    read = {"partition": 1, "context": 1, "stream": STREAM, "fresh": False, "at_least": 0}
    stale, _ = client.ask(old, GetVersion, **read)
    refusal, _ = client.ask(old, GetVersion, **read, leader_only=True)

    assert stale.version < 4
    assert getattr(refusal, "code", None) == Code.NOT_LEADER
