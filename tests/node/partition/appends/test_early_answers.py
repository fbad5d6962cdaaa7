"""Appends are answered when they are committed, before their leader applies them, whatever comes between."""

import pytest
from raw_protocol.appends import AppendPart, AppendRequest

from rewind_cluster.errors import DamagedError
from rewind_cluster.protocol.client_messages import AppendsDone, Code, Failed, OpenSession


class InterruptedTurnError(Exception):
    """A node's process ended in the middle of a turn."""


@pytest.fixture
def partition(cluster):
    return cluster.partition_of("order-1")


@pytest.fixture
def client(cluster, partition):
    """Return a client with a session at the partition."""
    client = cluster.client()
    client.session(partition)
    return client


@pytest.fixture
def replica(cluster, partition):
    """Return the leading replica."""
    return cluster.await_leader(partition).state.replicas[partition]


def answers_to(client):
    return [
        answer for _, message, _ in client.received if isinstance(message, AppendsDone) for answer in message.answers
    ]


def test_an_append_is_answered_before_it_is_applied(client, replica, named, monkeypatch):
    apply, answered_before = replica.apply_entry, []

    def watch(entry):
        answered_before.append(len(answers_to(client)))
        apply(entry)

    monkeypatch.setattr(replica, "apply_entry", watch)

    client.append("order-1", named("a"), 0)

    assert answered_before == [1]


def test_an_answer_holds_when_its_leader_crashes_before_it_applies(
    cluster, client, partition, replica, named, monkeypatch
):
    def interrupt(_):
        raise InterruptedTurnError

    monkeypatch.setattr(replica, "apply_entry", interrupt)
    leader = cluster.leader(partition)
    client.send_append(leader, partition, [AppendRequest(1, False, (AppendPart("order-1", 0, named("a")),))])
    with pytest.raises(InterruptedTurnError):
        cluster.turns(1000)
    first = client.answer(partition, 1)
    leader.crash()
    new = cluster.await_leader(partition)
    client.hello(new)

    again = client.append("order-1", named("a"), 0, sequence=1, is_open=True, host=new)

    assert first[0] == Code.OK
    assert again == first
    assert client.read("order-1") == ["a"]


def test_a_retry_between_answer_and_applying_gets_the_first_answer(
    cluster, client, partition, replica, named, monkeypatch
):
    with monkeypatch.context() as patched:
        patched.setattr(replica, "apply_bytes_max", 0)
        first = client.append("order-1", named("a"), 0, sequence=1)
        request = AppendRequest(1, True, (AppendPart("order-1", 0, named("a")),))
        client.send_append(cluster.leader(partition), partition, [request])
        cluster.turns(10)
        assert replica.applied < replica.raft.commit

    again = client.answer(partition, 1)

    assert again == first
    assert client.read("order-1") == ["a"]


def test_every_append_gets_exactly_one_answer_when_applying_finds_corruption(
    cluster, client, partition, replica, named, monkeypatch
):
    def damaged(*_):
        raise DamagedError("planted")

    monkeypatch.setattr(replica.index, "apply", damaged)
    leader, other = cluster.leader(partition), cluster.client("other")
    other.hello(leader)

    client.send_append(leader, partition, [AppendRequest(1, False, (AppendPart("order-1", 0, named("a")),))])
    opened, _ = other.ask(leader, OpenSession, partition, other.deadline_us)
    cluster.turns(1000)

    assert [answer[:2] for answer in answers_to(client)] == [[1, Code.OK]]
    assert isinstance(opened, Failed)
    assert opened.code == Code.OPEN


def test_an_append_is_answered_though_its_session_is_evicted_before_it_is_applied(
    cluster, client, partition, named, places_of, monkeypatch
):
    monkeypatch.setattr("rewind_node.partition.applied.sessions.SESSIONS_MAX", 1)
    leader, other = cluster.leader(partition), cluster.client("other")
    other.hello(leader)
    other.send(leader, OpenSession(1, partition, other.deadline_us))
    cluster.turns(1)

    answer = client.append("order-1", named("a"), 0, sequence=1)
    again = client.append("order-1", named("a"), 0, sequence=1, is_open=True)

    assert places_of(answer) == [[1, 1]]
    assert again[0] == Code.SESSION_UNKNOWN
    assert client.read("order-1") == ["a"]
