"""Marks, reads that start at a position or a time, and deleted contexts: both stores against the real node."""

from datetime import UTC, datetime, timedelta, timezone
from uuid import uuid4

import pytest
from client_lab.both_shells import AsyncioShell, BlockingShell

import rewind
from rewind import ANY, NewEvent

EVENT = NewEvent("T", b"")
MEMORY_PARTITIONS = 6  # more than a read asks at a time


@pytest.fixture(params=[BlockingShell, AsyncioShell])
def connect(request, memory):
    """Return a function that opens a new context."""

    def make(*, ordered):
        with rewind.connect(memory.url) as store:
            name = store.create_context(uuid4().hex, ordered).name
        shell = request.param(memory.url, context=name)
        request.addfinalizer(shell.close)
        return shell

    return make


def positions(events):
    return [event.position for event in events]


def test_marks_only_rise_and_take_no_position(connect):
    shell = connect(ordered=True)

    alone = shell.call("append_many", [], marks={"ü": 3})
    results = shell.call("append_many", [("a", EVENT, 0), ("b", EVENT, 0)], marks={"ü": 4, "m": 1})
    with pytest.raises(rewind.StaleMark, match="resume after 4") as raised:
        shell.call("append_many", [("a", EVENT, ANY)], marks={"ü": 2})

    assert (alone, positions(results)) == ([], [1, 2])
    assert (raised.value.name, raised.value.value, raised.value.actual) == ("ü", 2, 4)
    assert [shell.call("mark", name) for name in ("ü", "never")] == [4, 0]
    assert positions(shell.rest(shell.call("read_all"))) == [1, 2]
    assert connect(ordered=True).call("marks") == {}


def test_marks_are_spread_over_partitions_like_streams(connect):
    shell = connect(ordered=False)

    for name in "hgfedcba":
        shell.call("append_many", [(f"{{{name}}}s", EVENT, 0)], marks={name: 1})

    assert list(shell.call("marks")) == list("abcdefgh")
    with pytest.raises(rewind.CrossPartition):
        shell.call("append_many", [], marks=dict.fromkeys("abcdefgh", 2))
    for marks in ({"a": True}, {"a": 0}, {1: 1}, [("a", 2)], {}):
        with pytest.raises(rewind.InvalidArgument):
            shell.call("append_many", [], marks=marks)


@pytest.mark.parametrize("written", [True, False])
@pytest.mark.parametrize("expected", [0, ANY])
def test_an_append_with_marks_is_repeated_like_any_other(memory, written, expected):
    name = uuid4().hex
    with rewind.connect(memory.url) as store:
        store.append_many([], marks={name: 1})
        with memory.outcome_unknown(written=written), pytest.raises(rewind.OutcomeUnknown, match="same marks"):
            store.append_many([(name, EVENT, expected)], marks={name: 2}, timeout=0.5)

        (result,) = store.append_many([(name, EVENT, expected)], marks={name: 2})

        assert (result.version, store.version(name), store.mark(name)) == (1, 1, 2)


@pytest.mark.parametrize("consistency", ["linearizable", "any"])
def test_an_ordered_context_is_read_after_a_number(connect, consistency):
    shell = connect(ordered=True)
    shell.call("append", "s", [EVENT] * 4)

    def read(after, **options):
        return positions(shell.rest(shell.call("read_all", after=after, consistency=consistency, **options)))

    assert [read(after) for after in (0, 2, 4, 99)] == [[1, 2, 3, 4], [3, 4], [], []]
    assert [read(1, limit=2), read(1, limit=0), read(2, reverse=True), read(9, reverse=True)] == [
        [2, 3],
        [],
        [4, 3],
        [],
    ]


def test_a_subscription_waits_for_its_position_and_a_group_does_not(connect):
    shell = connect(ordered=True)
    early = shell.call("subscribe", after=2)
    with pytest.raises(rewind.InvalidArgument, match="newest event is at 0"):
        shell.call("group", "early", after=2)

    shell.call("append", "s", [EVENT] * 4)

    assert positions(shell.take(early, 2)) == [3, 4]
    assert shell.take(shell.call("group", "g", after=3), 1)[0].event.position == 4


@pytest.mark.slow
def test_reads_start_after_any_time(connect):
    shell = connect(ordered=False)
    for number in range(24):
        shell.call("append", f"s{number % 9}", [EVENT] * (1 + number % 3))
    events = shell.rest(shell.call("read_all"))
    times = {event.time - timedelta(microseconds=early) for event in events for early in (0, 1)}

    for time in (*times, datetime.min.replace(tzinfo=UTC), datetime.max.replace(tzinfo=UTC)):
        assert set(shell.rest(shell.call("read_all", after=time))) == {each for each in events if each.time > time}


def test_the_first_checkpoint_of_a_read_from_a_time_holds_for_all_partitions(connect):
    shell = connect(ordered=False)
    old = [shell.call("append", f"s{number}", EVENT) for number in range(20)]
    for number in range(20):
        shell.call("append", f"s{number}", EVENT)
    reader = shell.call("read_all", after=old[-1].time)
    with pytest.raises(rewind.InvalidArgument, match="ask it for an event"):
        _ = reader.checkpoint

    events = shell.take(reader, 1) + shell.rest(shell.call("read_all", after=reader.checkpoint))

    assert [event.version for event in events] == [2] * 20


def test_subscriptions_and_groups_start_after_a_time_of_any_zone(connect):
    shell = connect(ordered=False)
    time = shell.call("append", "s", EVENT).time.astimezone(timezone(timedelta(hours=-7)))
    shell.call("append", "s", EVENT)

    assert shell.take(shell.call("subscribe", after=time), 1)[0].version == 2
    assert shell.take(shell.call("group", "g", after=time), 1)[0].event.version == 2


@pytest.mark.parametrize(
    ("ordered", "after", "why"),
    [
        (False, 3, "only an ordered context"),
        (True, -1, "give 0 or more"),
        (True, True, "not a checkpoint"),
        (True, datetime.fromisoformat("2020-01-01"), "no time zone"),
        (True, datetime(2999, 1, 1, tzinfo=UTC), "in the future"),
    ],
)
def test_a_start_that_cannot_be_meant_is_refused(connect, ordered, after, why):
    with pytest.raises(rewind.InvalidArgument, match=why):
        connect(ordered=ordered).call("subscribe", after=after)


def test_all_that_uses_a_deleted_context_ends_though_its_name_is_taken_again(connect, memory):
    shell = connect(ordered=True)
    old = shell.call("contexts")[-1]
    shell.call("append_many", [("s", EVENT, 0)], marks={"m": 1})
    consumers = [shell.call("subscribe"), shell.call("group", "g")]
    for consumer in consumers:
        shell.take(consumer, 1)

    shell.call("delete_context", old.name)
    with pytest.raises(rewind.ContextNotFound, match="there is no context"):
        shell.call("delete_context", old.name)
    shell.call("create_context", old.name)

    for consumer in consumers:
        with pytest.raises(rewind.ContextNotFound, match="was deleted"):
            shell.take(consumer, 1)
    for call in [("append", "s", EVENT), ("append", "s", EVENT), ("version", "s"), ("mark", "m")]:
        with pytest.raises(rewind.ContextNotFound, match="was deleted"):
            shell.call(*call)
    with rewind.connect(memory.url, context=old.name) as new:
        assert (list(new.read_all()), new.marks()) == ([], {})


def test_names_may_be_of_a_class_that_is_derived_from_str(connect):
    class Name(str):
        __slots__ = ()

        def __str__(self):
            return "what is shown"

    shell = connect(ordered=True)

    shell.call("append_many", [(Name("s"), NewEvent(Name("T"), b""), 0)], marks={Name("m"): 1})

    events = shell.rest(shell.call("read_all", types=[Name("T")], prefix=Name("s")))
    assert [(event.stream, event.type) for event in events] == [("s", "T")]
    assert shell.call("mark", Name("m")) == 1
