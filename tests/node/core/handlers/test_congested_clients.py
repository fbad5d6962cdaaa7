"""A client with a full send queue gets no further events until it has read, and is served otherwise."""

import pytest
from raw_protocol.ranges import Subscriber, append_parts

from rewind_cluster import feature_levels
from rewind_cluster.protocol.client_messages import Code, GetVersion, LogIs, ReadLog, ReadStream, StreamIs, VersionIs
from rewind_cluster.protocol.ranges import AllIs, ReadAll
from rewind_node.partition import read_queue

STREAM = "order-1"


@pytest.fixture
def partition(cluster):
    return cluster.partition_of(STREAM)


@pytest.fixture
def leader(cluster, partition):
    return cluster.await_leader(partition)


@pytest.fixture
def slow(cluster, partition, leader):
    """Return a congested client that has appended one event."""
    client = cluster.client("slow")
    append_parts(client, partition, [(STREAM, [("T", "first")])])
    leader.core.set_congested({client.route(leader)})
    return client


def reads(partition, deadline_us):
    return {
        StreamIs: ReadStream(101, partition, 1, STREAM, None, 10, 1000, False, True, 0, deadline_us),
        AllIs: ReadAll(102, partition, 1, None, 10, 1000, None, "", False, True, 0, deadline_us),
        LogIs: ReadLog(103, partition, 1, 1, deadline_us),
    }


def test_subscriptions_get_only_heartbeats_and_then_every_event(cluster, partition, leader, slow):
    other = cluster.client("other")
    other.hello(leader)
    paused, unaffected = (Subscriber(each).subscribe(leader, partition) for each in (slow, other))

    append_parts(slow, partition, [(STREAM, [("T", "second")])])
    cluster.until(lambda: len(paused.take().messages) >= 2)

    assert paused.datas == []
    assert all(each.congested for each in paused.messages)
    assert unaffected.take().datas == ["first", "second"]
    assert not leader.core.subscriptions.waiting

    leader.core.set_congested(set())

    assert [each.data for each in paused.follow(2)] == ["first", "second"]
    assert not paused.messages[-1].congested


@pytest.mark.parametrize("answer", [StreamIs, AllIs])
def test_a_read_of_events_waits_and_is_answered_in_the_turn_after_the_congestion(
    cluster, partition, leader, slow, answer
):
    slow.send(leader, reads(partition, slow.deadline_us)[answer])

    version, _ = slow.ask(leader, GetVersion, partition=partition, context=1, stream=STREAM, fresh=True, at_least=0)
    cluster.turns(20)

    assert version.version == 1
    assert not any(isinstance(message, answer) for _, message, _ in slow.received)

    leader.core.set_congested(set())
    assert leader.core.deadline_us == 0
    cluster.turns(1)

    assert any(isinstance(message, answer) for _, message, _ in slow.received)


def test_its_waiting_reads_leave_room_for_those_of_others(cluster, partition, leader, slow, monkeypatch):
    monkeypatch.setattr(read_queue, "READS_MAX", 10)
    for _ in range(10):
        slow.send(leader, reads(partition, slow.deadline_us)[StreamIs])
    cluster.turns(20)
    other = cluster.client("other")
    other.hello(leader)

    answer, _ = other.ask(leader, GetVersion, partition=partition, context=1, stream=STREAM, fresh=True, at_least=0)

    assert type(answer) is VersionIs


@pytest.mark.parametrize("answer", [StreamIs, AllIs, LogIs])
def test_a_read_fails_at_its_deadline(make_cluster, answer):
    cluster = make_cluster(3, partitions=1).start()
    leader, slow = cluster.await_leader(1), cluster.client("slow")
    cluster.until(lambda: leader.state.map.level == feature_levels.PROGRAM)
    slow.hello(leader)
    leader.core.set_congested({slow.route(leader)})
    read = reads(1, cluster.now_us + 300_000)[answer]

    slow.send(leader, read)
    failed, _ = slow.await_message(lambda message: getattr(message, "request", 0) == read.request)

    assert failed.code == Code.NOT_READY
    assert cluster.now_us > read.deadline_us
