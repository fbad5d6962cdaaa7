"""Appends of several megabytes: readers get every event, and hold few of them at a time."""

from itertools import islice

import pytest

import rewind
from rewind.core.base import request_types
from rewind_node.testing import MemoryCluster

PARTITIONS = 8
EVENT_BYTES = 800_000
APPEND_EVENTS = 3  # Such an append exceeds each size that is fetched ahead.


@pytest.fixture(scope="module")
def filled():
    """Yield a store and its events as (stream, version). Each partition has a large append between small ones."""
    with MemoryCluster(partitions=PARTITIONS) as cluster, rewind.connect(cluster.url, timeout=60) as store:
        streams = {store.partition_of(f"s{number}"): f"s{number}" for number in range(200)}.values()
        appended = []
        for sizes in ([1], [EVENT_BYTES] * APPEND_EVENTS, [1]):
            for stream in streams:
                last = store.append(stream, [rewind.NewEvent("T", bytes(size)) for size in sizes]).version
                appended += [(stream, version + 1) for version in range(last - len(sizes), last)]
        yield store, appended


@pytest.fixture
def received(monkeypatch):
    """Collect the sizes of the replies to reads."""
    sizes = []
    for name, at in (("accept_rows", 1), ("accept_chunk", 2)):
        original = getattr(request_types, name)

        def count(*arguments, accept=original, at=at, **options):
            sizes.append(sum(map(len, arguments[at])))
            return accept(*arguments, **options)

        monkeypatch.setattr(request_types, name, count)
    return sizes


def names(events):
    return [(event.stream, event.version) for event in events]


@pytest.mark.slow
@pytest.mark.parametrize(
    "options", [{"ordered": True}, {"ordered": True, "reverse": True}, {"ordered": False}], ids=str
)
def test_read_all_fetches_a_large_append_only_shortly_before_its_turn(filled, received, options):
    store, appended = filled
    events, large_events = [], 0

    for event in store.read_all(**options):
        events.append(event)
        large_events += len(event.data) == EVENT_BYTES
        assert sum(received) // EVENT_BYTES <= large_events + 2 * APPEND_EVENTS

    if not options["ordered"]:
        assert sorted(names(events), key=lambda each: each[0]) == sorted(appended)
    else:
        assert names(events) == (appended[::-1] if "reverse" in options else appended)


@pytest.mark.slow
@pytest.mark.parametrize("ordered", [True, False])
def test_pages_that_end_within_large_appends_have_every_event_once(filled, ordered):
    store, appended = filled
    seen, checkpoint = [], None

    while page := names(reader := store.read_all(after=checkpoint, limit=7, ordered=ordered)):
        seen, checkpoint = seen + page, reader.checkpoint

    assert sorted(seen) == sorted(appended)
    assert seen == appended or not ordered


@pytest.mark.parametrize(
    ("options", "versions"),
    [
        ({}, [1, 2, 3, 4, 5]),
        ({"reverse": True}, [5, 4, 3, 2, 1]),
        ({"after": 2, "limit": 2}, [3, 4]),
        ({"after": 1, "before": 4, "reverse": True}, [3, 2]),
    ],
    ids=str,
)
def test_a_stream_comes_in_pieces_of_a_large_append(filled, received, options, versions):
    store, appended = filled

    events = list(store.read(appended[0][0], **options))

    assert [(each.version, each.position) for each in events] == [(each, each) for each in versions]
    assert [len(each.data) for each in events] == [1 if each in (1, 5) else EVENT_BYTES for each in versions]
    assert max(received) < 2 * EVENT_BYTES


@pytest.mark.slow
def test_many_subscriptions_get_large_appends_over_one_connection(filled):
    store, appended = filled

    subscriptions = [store.subscribe(ordered=True) for _ in range(10)]

    for subscription in subscriptions:
        with subscription:
            assert names(islice(subscription, len(appended))) == appended
