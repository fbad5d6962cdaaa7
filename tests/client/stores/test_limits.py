"""The limits that the guide states, against a real node: each works at the limit, and one more is refused at once."""

from collections.abc import Iterator

import pytest

import rewind
from rewind import ANY, NewEvent
from rewind_node.testing import MemoryCluster

MIB = 1024 * 1024
NAME = "é" * 127 + "x"  # 255 bytes
TYPES = [str(number).zfill(255) for number in range(256)]


@pytest.fixture
def store() -> Iterator[rewind.Store]:
    with MemoryCluster(partitions=1) as cluster, rewind.connect(cluster.url, timeout=60) as store:
        yield store


def largest_event(more: int) -> list[NewEvent]:
    return [NewEvent(NAME, bytes(MIB), metadata={"k": "x" * (64 * 1024 - 6 + more)})]


def most_events(more: int) -> list[NewEvent]:
    return [NewEvent("T", b"") for _ in range(4096 + more)]


def largest_append(more: int) -> list[NewEvent]:
    return [NewEvent("T", bytes(MIB))] * 7 + [NewEvent("T", bytes(MIB - 1024 + more * 1024))]


@pytest.mark.parametrize("make", [largest_event, most_events, largest_append])
def test_an_append_at_a_limit_is_read_back_in_every_way(store: rewind.Store, make) -> None:
    store.append(NAME, make(0))
    with pytest.raises(rewind.TooLarge):
        store.append(NAME, make(1))

    read = list(store.read(NAME))

    assert [event.data for event in read] == [event.data for event in make(0)]
    assert list(store.read_all()) == read
    for subscription in (store.subscribe(), store.subscribe_stream(NAME)):
        assert [next(subscription) for _ in read] == read


def test_the_largest_filter_works_in_reads_subscriptions_and_groups(store: rewind.Store) -> None:
    store.append(NAME, [NewEvent("other", b""), NewEvent(TYPES[-1], b"")])

    (read,) = store.read_all(types=TYPES, prefix=NAME)

    assert read.version == 2
    assert store.subscribe(types=TYPES, prefix=NAME).poll() == [read]
    with store.group("g" * 64, types=TYPES, prefix=NAME) as group:
        assert next(group).event == read
    with pytest.raises(rewind.InvalidArgument, match="256"):
        store.read_all(types=[*TYPES, "one more"])


def test_a_partition_takes_as_many_marks_as_stated(store: rewind.Store) -> None:
    names = [str(number).zfill(255) for number in range(4096)]
    for first in range(0, len(names), 256):
        store.append_many([], marks=dict.fromkeys(names[first : first + 256], 2**63 - 1))

    with pytest.raises(rewind.TooLarge, match="4096"):
        store.append_many([], marks={"one more": 1})

    assert list(store.marks()) == names


@pytest.mark.slow
def test_a_blocking_store_serves_a_thousand_subscriptions_and_a_group_beside_them() -> None:
    streams = [f"order-{number:03}" for number in range(1000)]
    with MemoryCluster() as cluster, rewind.connect(cluster.url, timeout=60) as store:
        subscriptions = [store.subscribe(prefix=stream) for stream in streams]

        for future in [store.submit(stream, NewEvent("Paid", b""), ANY) for stream in streams]:
            future.result()

        assert [next(subscription).stream for subscription in subscriptions] == streams
        with store.group("mailer", prefix=streams[0]) as group:
            assert next(group).ack()


def test_a_subscription_beyond_the_limit_of_the_node_gets_an_error(
    store: rewind.Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("rewind_node.core.handlers.subscriptions.CLIENT_SUBSCRIPTIONS_MAX", 2)
    monkeypatch.setattr("rewind.core.subscriptions.REFUSED_US", 0)
    store.append("a", NewEvent("T", b""))

    *served, refused = (store.subscribe() for _ in range(3))

    assert [len(subscription.poll()) for subscription in served] == [1, 1]
    with pytest.raises(rewind.Overloaded, match="2 subscriptions are the limit"):
        refused.poll()
