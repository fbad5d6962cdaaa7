"""`ordered=True` and `until`: both stores against the real node. Faults are in `simulation/readers/`."""

import random
from datetime import UTC, datetime, timedelta
from operator import attrgetter
from uuid import uuid4

import pytest
from client_lab.both_shells import AsyncioShell, BlockingShell

import rewind
from rewind import NOW, NewEvent
from rewind.core.base import request_types
from rewind.core.order import merge, read, resolver
from rewind_node.testing import MemoryCluster

ORDER = attrgetter("timestamp", "partition", "position")
TYPES = ("A", "B", "C")
EVENT = NewEvent("A", b"")
MEMORY_PARTITIONS = 20


@pytest.fixture(autouse=True)
def fewer_requests_at_a_time_than_partitions(monkeypatch):
    monkeypatch.setattr(read, "REQUESTS_MAX", 16)


@pytest.fixture(scope="module")
def history(memory):
    """Return the name of a context that no test changes, and its events in the one order."""
    draw = random.Random(1)
    with rewind.connect(memory.url) as store, store.with_context(store.create_context("history").name) as context:
        for _ in range(150):
            stream = "hot" if draw.random() < 0.3 else f"s-{draw.randrange(25)}"
            context.append(stream, [NewEvent(draw.choice(TYPES), b"x" * 50) for _ in range(draw.randint(1, 4))])
        return "history", sorted(context.read_all(), key=ORDER)


@pytest.fixture(params=[BlockingShell, AsyncioShell])
def connect(request, memory):
    """Return a function that opens a context, by default a new one."""

    def make(name=None, *, ordered=False):
        with rewind.connect(memory.url) as store:
            name = store.create_context(name or uuid4().hex, ordered).name
        shell = request.param(memory.url, context=name)
        request.addfinalizer(shell.close)
        return shell

    return make


@pytest.fixture
def shell(connect, history, monkeypatch):
    """Return a store for `history` that reads in many small chunks."""
    monkeypatch.setattr(read, "RANGE_EVENTS_MAX", 5)
    monkeypatch.setattr(read, "CHUNK_BYTES_MIN", 1)
    monkeypatch.setattr(read, "BUFFER_BYTES_MAX", 8000)
    monkeypatch.setattr(merge, "SLICE_EVENTS", 7)
    return connect(history[0])


@pytest.fixture
def events(history):
    return history[1]


def read_all(shell, **options):
    return shell.rest(shell.call("read_all", **options))


@pytest.mark.slow
@pytest.mark.parametrize("reverse", [False, True])
@pytest.mark.parametrize("limit", [None, 0, 1, 77])
def test_an_ordered_read_gives_the_first_events_of_the_one_order(shell, events, reverse, limit):
    assert read_all(shell, ordered=True, reverse=reverse, limit=limit) == events[:: -1 if reverse else 1][:limit]


@pytest.mark.slow
@pytest.mark.parametrize("ordered", [False, True])
def test_a_read_with_a_limit_fetches_little_more_than_it_returns(ordered, monkeypatch):
    fetched, accept_rows = [], request_types.accept_rows

    def counting(*arguments, **options):
        fetched.append(accept_rows(*arguments, **options))
        return fetched[-1]

    monkeypatch.setattr(request_types, "accept_rows", counting)
    with MemoryCluster(partitions=4) as cluster, rewind.connect(cluster.url) as store:
        streams = {store.partition_of(f"s{number}"): f"s{number}" for number in range(100)}
        for stream in [*streams.values()] * 25:
            store.append(stream, [EVENT] * 16)

        assert len(list(store.read_all(limit=400, ordered=ordered))) == 400
        store.version("s0")  # The replies that were in flight arrive before this one.

    assert 400 <= sum(rows.count for rows in fetched) < 700


@pytest.mark.parametrize("reverse", [False, True])
def test_filters_and_both_ends_combine(shell, events, reverse):
    after, until = events[40].time, events[300].timestamp

    found = read_all(shell, ordered=True, reverse=reverse, after=after, until=until, types=["B"], prefix="s-1")

    expected = [each for each in events[:301] if each.time > after and each.type == "B" and each.stream[:3] == "s-1"]
    assert expected
    assert found == expected[:: -1 if reverse else 1]


@pytest.mark.slow
@pytest.mark.parametrize("types", [None, ["C"]])
def test_every_checkpoint_resumes_with_the_next_event(shell, events, types):
    expected = [event for event in events if types is None or event.type in types]
    reader = shell.call("read_all", ordered=True, types=types)

    for count in range(13, len(expected) - 2, 13):
        shell.take(reader, 12)
        assert reader.checkpoint
        shell.take(reader, 1)
        assert read_all(shell, ordered=True, types=types, after=reader.checkpoint, limit=2) == expected[count:][:2]


def test_checkpoints_work_in_both_modes(shell, events):
    unordered, ordered = shell.call("read_all"), shell.call("read_all", ordered=True, limit=100)
    seen = shell.take(unordered, 100)
    shell.rest(ordered)

    assert read_all(shell, ordered=True, after=unordered.checkpoint) == [each for each in events if each not in seen]
    assert sorted(read_all(shell, after=ordered.checkpoint), key=ORDER) == events[100:]


def test_the_checkpoint_of_a_reverse_read_is_its_cut(shell, events):
    reader = shell.call("read_all", ordered=True, reverse=True, limit=1, until=events[200].timestamp)

    assert shell.rest(reader) == [events[200]]
    assert read_all(shell, ordered=True, after=reader.checkpoint) == events[201:]


def test_until_is_inclusive_even_within_an_append_and_needs_no_ordered(shell, events):
    inside = next(n for n in range(100, 200) if events[n + 1].timestamp == events[n].timestamp + 1)
    reader = shell.call("read_all", until=events[inside].timestamp)

    assert shell.rest(reader) == events[: inside + 1]
    assert read_all(shell, ordered=True, after=reader.checkpoint) == events[inside + 1 :]
    assert read_all(shell, until=events[inside].time) == [each for each in events if each.time <= events[inside].time]
    assert read_all(shell, until=0) == read_all(shell, after=reader.checkpoint, until=events[5].timestamp) == []


def test_a_subscription_gives_the_same_order_and_is_caught_up_with_its_last_past_event(shell, events):
    subscription = shell.call("subscribe", ordered=True)

    assert shell.take(subscription, len(events) - 1) == events[:-1]
    assert not subscription.caught_up
    assert shell.take(subscription, 1) == events[-1:]
    assert subscription.caught_up


def test_a_closed_subscription_keeps_its_checkpoint(shell, events):
    expected = [event for event in events if event.type == "B"]
    first = shell.call("subscribe", ordered=True, types=["B"])
    shell.take(first, 30)
    shell.end(first)

    second = shell.call("subscribe", ordered=True, types=["B"], after=first.checkpoint)

    assert not first.caught_up
    assert shell.take(second, len(expected) - 30) == expected[30:]


@pytest.mark.parametrize("in_one_partition", [False, True])
def test_until_and_after_fit_together_and_now_starts_after_all_that_was_acknowledged(connect, in_one_partition):
    shell = connect(ordered=in_one_partition)
    results = [shell.call("append", f"s-{number}", EVENT) for number in range(6)]

    past = read_all(shell, until=results[2].time)
    later = shell.call("subscribe", after=results[2].time, ordered=True)
    live = shell.call("subscribe", after=NOW, ordered=True)
    shell.call("append", "s-6", EVENT)

    assert [event.stream for event in past + shell.take(later, 4)] == [f"s-{number}" for number in range(7)]
    assert [event.stream for event in shell.take(live, 1)] == ["s-6"]


def test_until_waits_for_a_time_just_ahead_without_pushing_the_clock(connect):
    shell = connect()
    until = datetime.now(UTC) + timedelta(seconds=0.2)

    assert read_all(shell, until=until) == []
    assert until < shell.call("append", "s", EVENT).time <= datetime.now(UTC)


@pytest.mark.parametrize(
    ("options", "complaint"),
    [
        ({"until": datetime(2100, 1, 1, tzinfo=UTC)}, "until is .* ahead of the cluster's time"),
        ({"after": datetime(2100, 1, 1, tzinfo=UTC), "ordered": True}, "after is .* ahead of the cluster's time"),
        ({"until": datetime(2020, 1, 1)}, "until .* has no time zone"),  # noqa: DTZ001 - the mistake
        ({"until": "2020-01-01"}, "is not a time"),
        ({"until": -1}, "is not a time"),
        ({"until": True}, "is not a time"),
        ({"ordered": 1}, "not True or False"),
        ({"ordered": True, "consistency": "any"}, "ordered=True needs the leaders"),
        ({"until": 1, "consistency": "any"}, "until needs the leaders"),
        ({"until": 1, "reverse": True, "ordered": False}, "no one order to reverse"),
        ({"reverse": True, "ordered": False}, "no one order to reverse"),
    ],
)
def test_impossible_reads_are_refused(shell, options, complaint):
    with pytest.raises(rewind.InvalidArgument, match=complaint):
        read_all(shell, **options)


def test_a_checkpoint_or_token_beyond_the_newest_event_is_refused(connect):
    shell = connect()
    reader = shell.call("read_all")
    beyond = reader.checkpoint.replace("/1:0,", "/1:5,")

    for options in ({"after": beyond}, {"at_least": beyond}):
        with pytest.raises(rewind.InvalidArgument, match="beyond the newest event"):
            read_all(shell, ordered=True, **options)
    with pytest.raises(rewind.InvalidArgument, match="its newest event is at 0"):
        shell.call("subscribe", ordered=True, after=beyond)


def test_a_deleted_context_ends_ordered_readers(connect):
    name = uuid4().hex
    shell = connect(name)
    subscription = shell.call("subscribe", ordered=True)

    shell.call("delete_context", name)

    with pytest.raises(rewind.ContextNotFound):
        shell.take(subscription, 1)
    with pytest.raises(rewind.ContextNotFound):
        read_all(shell, ordered=True)


def test_no_cut_is_sent_for_an_unordered_read_or_for_one_partition(connect, monkeypatch):
    monkeypatch.delattr(resolver, "Cut")
    for shell, options in ((connect(), {"ordered": False}), (connect(ordered=True), {"ordered": True})):
        shell.call("append", "s", EVENT)

        assert len(read_all(shell, **options)) == len(shell.take(shell.call("subscribe", **options), 1)) == 1
        assert len(read_all(shell, consistency="any", **options)) == 1


def test_a_read_is_ordered_by_default_unless_any_replica_may_answer(fresh_memory):
    with rewind.connect(fresh_memory.url) as store:
        written = [store.append(f"s{number % 7}", rewind.NewEvent("T", b"")).timestamp for number in range(30)]

        def stamps(**options):
            return [event.timestamp for event in store.read_all(**options)]

        assert (stamps(), stamps(reverse=True), stamps(limit=9)) == (written, written[::-1], written[:9])
        for options in {"ordered": False}, {"consistency": "any"}:
            assert stamps(**options) != written == sorted(stamps(**options))
