"""The read limit of a turn, and the reads that a steady leader serves before it sends its entries."""

import pytest
from node_cores.cluster import DEFAULT
from node_cores.eviction import Eviction

from rewind_cluster import feature_levels
from rewind_cluster.protocol.client_messages import Failed, ListStreams, ReadStream, StreamIs, StreamsAre
from rewind_node.partition import read_queue
from rewind_node.partition.indexes.stream_cache import CACHED_EVENTS_MIN


@pytest.fixture
def client(make_cluster, named):
    """Return a client of a steady leader with two streams, one of them in its stream cache."""
    cluster = make_cluster(3, partitions=1).start()
    cluster.until(lambda: all(host.state.map.level == feature_levels.PROGRAM for host in cluster.hosts))
    client = cluster.client()
    for _ in range(CACHED_EVENTS_MIN):
        client.append("cached", named("event"))
    cluster.align(200_000, 10_000)
    for _ in range(2):  # After these, the leader has chosen a follower to stream to.
        client.append("uncached", named("event"))
        client.read("cached")
    client.received.clear()
    return client


def send_reads(client, *streams):
    for number, stream in enumerate(streams):
        read = ReadStream(number, 1, DEFAULT, stream, 0, 1000, 1_000_000, False, True, 0, client.deadline_us)
        client.send(client.cluster.leader(1), read)


def answered(client):
    return [message.request for _, message, _ in client.received if isinstance(message, StreamIs)]


@pytest.mark.parametrize("stream", ["cached", "uncached"])
def test_a_turn_reads_no_more_than_its_limit(client, monkeypatch, stream):
    monkeypatch.setattr(read_queue, "TURN_ANSWER_BYTES_MAX", 1)
    send_reads(client, stream, stream, stream)

    assert client.cluster.until(lambda: answered(client)) == [0]
    client.cluster.turns(1)
    assert answered(client) == [0, 1]


def test_only_reads_from_memory_are_served_before_the_turns_entries_are_sent(client, monkeypatch):
    node, before_flush = client.cluster.leader(1).core, []
    flush = node.flush
    monkeypatch.setattr(node, "flush", lambda: (before_flush.extend(answered(client)), flush()))
    send_reads(client, "uncached", "cached")

    assert client.cluster.until(lambda: answered(client)) == [1, 0]
    assert before_flush == [1]


def test_reads_whose_replies_were_discarded_do_not_count_against_later_turns(client):
    client.cluster.leader(1).state.outbox.charge(read_queue.TURN_ANSWER_BYTES_MAX)
    send_reads(client, "uncached")

    assert client.cluster.until(lambda: answered(client), turns=5) == [0]


@pytest.mark.parametrize("stream", ["cached", "uncached"])
def test_a_linearizable_read_is_not_served_after_its_deadline(client, stream):
    leader = client.cluster.leader(1)
    send_reads(client, stream)
    client.cluster.until(lambda: leader.state.replicas[1].reads.pending)
    (read,) = leader.state.replicas[1].reads.pending
    elapsed_us = read.deadline_us - client.cluster.now_us
    read.deadline_us -= elapsed_us
    read.abandoned_us -= elapsed_us

    answer, _ = client.await_message(lambda message: isinstance(message, StreamIs | Failed))

    assert "deadline passed" in answer.text


def test_a_read_from_any_replica_is_served_after_its_deadline(client, monkeypatch):
    monkeypatch.setattr(read_queue, "TURN_ANSWER_BYTES_MAX", 0)
    deadline_us = client.cluster.now_us + 50_000
    client.send(client.cluster.leader(1), ReadStream(0, 1, DEFAULT, "cached", 0, 1, 1, False, False, 0, deadline_us))
    client.cluster.until(lambda: client.cluster.now_us > deadline_us)

    monkeypatch.setattr(read_queue, "TURN_ANSWER_BYTES_MAX", 1)

    assert client.cluster.until(lambda: answered(client)) == [0]


def test_the_reads_of_a_closed_connection_are_not_served(client, monkeypatch):
    monkeypatch.setattr(read_queue, "TURN_ANSWER_BYTES_MAX", 1)
    leader = client.cluster.leader(1)
    send_reads(client, "uncached", "uncached")
    client.cluster.until(lambda: answered(client))

    leader.core.client_protocol.disconnected(client.route(leader))
    client.cluster.until(lambda: not leader.state.replicas[1].reads.pending)

    assert answered(client) == [0]


def test_listings_count_against_the_limit(client, monkeypatch):
    monkeypatch.setattr(read_queue, "TURN_ANSWER_BYTES_MAX", 1)
    for number in range(3):
        client.send(client.cluster.leader(1), ListStreams(number, 1, DEFAULT, "", None, 9, True, 0, client.deadline_us))

    assert client.cluster.until(lambda: sum(isinstance(each, StreamsAre) for _, each, _ in client.received)) == 1


def test_attempts_that_wait_for_the_disk_count_against_the_limit(client, monkeypatch):
    monkeypatch.setattr(read_queue, "TURN_ANSWER_BYTES_MAX", 1)
    leader = client.cluster.leader(1)
    Eviction(leader).faults = 1
    client.cluster.turns(1)
    send_reads(client, *["uncached"] * 5)

    assert client.cluster.until(lambda: leader.engine.cache.wait_count) == 1
    client.cluster.until(lambda: len(answered(client)) == 5)


def test_one_client_cannot_fill_the_queue_of_reads(client, monkeypatch):
    other = client.cluster.client("other")
    other.hello(client.cluster.leader(1))
    monkeypatch.setattr("rewind_node.partition.read_queue.READS_MAX", 10)
    monkeypatch.setattr(read_queue, "TURN_ANSWER_BYTES_MAX", 0)
    for each in (client, client, other):
        send_reads(each, *["uncached"] * 10)
        client.cluster.turns(3)

    monkeypatch.setattr(read_queue, "TURN_ANSWER_BYTES_MAX", 1)
    client.cluster.turns(20)

    assert (len(answered(client)), len(answered(other))) == (5, 3)
