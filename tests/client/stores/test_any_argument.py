"""Hostile arguments: a call works or raises a short error in the caller, and the store stays usable.

Each public call is made with valid arguments, but for one. That is each of `AWKWARD` in turn, and then seeded random
values. The calls and their arguments are found by inspection, so a new one is tested or fails here.
"""

import enum
import inspect
import itertools
from collections import OrderedDict
from collections.abc import AsyncIterator, Callable, Iterator
from concurrent.futures import Future
from datetime import UTC, datetime, timedelta, timezone
from decimal import Decimal
from functools import partial, reduce
from pathlib import Path
from types import MappingProxyType
from typing import Any
from uuid import UUID, uuid4

import pytest
from client_lab.both_shells import AsyncioShell, BlockingShell
from hypothesis import given, settings
from hypothesis import strategies as st

import rewind
from rewind import NewEvent
from rewind.urls import parse_target
from rewind_cluster.names import NESTING_MAX
from rewind_node.testing import MemoryCluster

TEXT_MAX = 600  # characters of an error
EVENT = NewEvent("T", b"")
BAD_ARGUMENT = (rewind.InvalidArgument, rewind.TooLarge)
# The answers to valid arguments that do not fit the state, or to a timeout of a microsecond.
NO_FAULT = (rewind.WrongExpectedVersion, rewind.StaleMark, rewind.ContextNotFound, rewind.CrossPartition)
NO_FAULT += (rewind.EventsDeleted,)
TOO_SOON = (rewind.DeadlineExceeded, rewind.Unavailable, rewind.OutcomeUnknown)


class Text(str):
    __slots__ = ()


class Colour(str, enum.Enum):  # noqa: UP042 - its str() is not its value
    RED = "red"


class Number(enum.IntEnum):
    ONE = 1


class Unprintable:
    def __repr__(self) -> str:
        raise RuntimeError


class Endless:
    def __init__(self, item: object) -> None:
        self.item = item

    def __iter__(self) -> Iterator[object]:
        return itertools.repeat(self.item)


def nested(depth: int, width: int = 1) -> dict[str, Any]:
    return {"k": reduce(lambda inner, _: [inner] * width, range(depth - 1), 0)}


def containing_itself() -> dict[str, Any]:
    value: dict[str, Any] = {}
    value["k"] = value
    return value


HUGE = "x" * 100_000
AWKWARD = [
    *(None, True, 0, -1, 1, 2**63 - 1, 2**63, 2**64, 10**5000, Number.ONE, 0.5, float("nan"), float("inf"), Decimal(1)),
    *("", "\0", "a\nb", "\ud800", "€" * 85, "€" * 86, "{}", HUGE, f"{HUGE}:1", f"rewind://a:1?{HUGE}=1", "c/1/1:1"),
    *(Text("text"), Colour.RED, b"", HUGE.encode(), bytearray(b"x"), memoryview(b"abcd")[::2]),
    *([], [None], [HUGE], [Text("text")], ("a", "b", "c"), [(1, 2**64)], range(10**9), {"a"}, [[EVENT]]),
    *(Endless("T"), Endless((1, 1)), {1: 1}, {"k": b""}, {"k": UUID(int=1)}, {"\ud800": 1}, {Text("k"): 1}, {HUGE: 1}),
    *(MappingProxyType({"k": OrderedDict(a=(1, Colour.RED))}), nested(5000), nested(100, 2), containing_itself()),
    *(datetime.min.replace(tzinfo=timezone(timedelta(hours=23))), datetime.max.replace(tzinfo=UTC), datetime.min),  # noqa: DTZ901
    *(UUID(int=1), Path(HUGE), Unprintable(), ValueError("\ud800"), rewind.NOW, int, EVENT),
]
SCALARS = st.one_of(
    st.integers(0, len(AWKWARD) - 1).map(lambda number: AWKWARD[number]),
    st.integers(),
    st.floats(),
    st.text(st.characters(exclude_categories=())),
    st.binary(),
    st.datetimes(timezones=st.just(UTC)),
)
VALUES = st.recursive(SCALARS, lambda inner: st.lists(inner) | st.dictionaries(st.text(), inner), max_leaves=4)

REQUIRED = {
    "stream": Text("s"),
    "events": EVENT,
    "appends": [("s", EVENT, rewind.ANY)],
    "name": Text("g"),
    "after": None,
    "before": 1,
    "versions": [1],
    "fields": [Text("name")],
    "context": Text("default"),  # Retention must not apply to the subject's own context.
}
DELETING = {"delete_stream", "truncate_stream", "erase", "erase_fields"}
CLOSING = {"close", "open_context"}
Call = Callable[["Subject", Any], object]


class Subject:
    """A store of an ordered context with an event, a subscription, and a group that has a member."""

    def __init__(self, shell: Any) -> None:
        self.shell = shell
        self.call("append", "s", EVENT)
        self.call("reset_group", "g", None)
        self.subscription = self.call("subscribe_stream", "quiet")
        self.group = self.call("group", uuid4().hex, prefix="job")

    def call(self, method: str, /, *arguments: Any, **options: Any) -> Any:
        return self.shell.call(method, *arguments, **options)

    def finish(self, result: Any) -> Any:
        """Wait for what a call has begun."""
        while inspect.isawaitable(result) and not hasattr(result, "poll"):
            result = self.shell.run(awaited(result))
        if isinstance(result, Future):
            return result.result()
        if hasattr(result, "poll"):
            try:
                return self.on(result, "poll", timeout=0)
            finally:
                self.shell.end(result)
        return self.shell.rest(result) if isinstance(result, Iterator | AsyncIterator) else result

    def on(self, consumer: Any, method: str, **options: Any) -> Any:
        return self.finish(getattr(consumer, method)(**options))

    def settle(self, method: str, **options: Any) -> None:
        self.call("append", f"job-{uuid4()}", EVENT)
        [delivery] = self.shell.take(self.group, 1)
        try:
            self.on(delivery, method, **options)
        finally:
            delivery.ack()


async def awaited(result: Any) -> Any:
    return await result


def call_store(method: str, argument: str, subject: Subject, value: Any) -> object:
    parameters = inspect.signature(getattr(subject.shell.store, method)).parameters
    valid = {name: REQUIRED[name] for name, each in parameters.items() if each.default is each.empty}
    if method in DELETING:
        # Other calls need the history of "s", and the subject's groups would make a deletion wait.
        valid |= {"stream": Text("doomed")} | ({} if method.startswith("erase") else {"force": True})
        subject.call("append", "doomed", EVENT)
    if method == "delete_group":
        valid["name"] = Text("gone")
        subject.call("reset_group", "gone", None)
    return subject.finish(subject.shell.call(method, **valid | {argument: value}))


def append_event(field: str, count: int, subject: Subject, value: Any) -> None:
    """Append, and check that the value comes back as it went in."""
    event, stream = NewEvent(**{"type": "T", "data": b"", field: value}), uuid4().hex
    subject.call("append", stream, [event] * count)
    stored = subject.shell.rest(subject.call("read", stream))[-1]
    assert (stored.type, stored.data, stored.metadata.keys()) == (event.type, event.data, (event.metadata or {}).keys())


def poll(consumer: str, argument: str, subject: Subject, value: Any) -> object:
    if argument == "timeout" and (value is None or (isinstance(value, int | float) and 0 < value <= 3600)):
        value = 0.001  # valid, and would only be waited for
    return subject.on(getattr(subject, consumer), "poll", **{"timeout": 0, argument: value})


def calls() -> dict[str, Call]:
    found: dict[str, Call] = {
        "append_many.stream": lambda subject, value: subject.call("append_many", [(value, EVENT, rewind.ANY)]),
        "append_many.events": lambda subject, value: subject.call("append_many", [("s", value, rewind.ANY)]),
        "append_many.expected": lambda subject, value: subject.call("append_many", [("s", EVENT, value)]),
        "append_many.mark": lambda subject, value: subject.call("append_many", [], marks={"m": value}),
        "nack.retry_after": lambda subject, value: subject.settle("nack", retry_after=value),
        "park.reason": lambda subject, value: subject.settle("park", reason=value),
        "has_reached.checkpoint": lambda _, value: rewind.has_reached(value, "c/1/1:1"),
        "has_reached.token": lambda _, value: rewind.has_reached("c/1/1:1", value),
        "connect.tracing": lambda _, value: rewind.connect_async("a:1", tracing=value),
    }
    for argument in ("where", "context", "timeout", "credentials"):  # checked alone: no made-up address is dialled
        found[f"connect.{argument}"] = lambda _, value, name=argument: parse_target(**{"where": "a:1", name: value})
    for field, count in itertools.product(("type", "data", "id", "metadata"), (1, 2)):
        found[f"NewEvent.{field} of {count}"] = partial(append_event, field, count)
    for consumer, argument in itertools.product(("subscription", "group"), ("max_events", "timeout")):
        found[f"{consumer}.poll.{argument}"] = partial(poll, consumer, argument)
    for method, function in vars(rewind.Store).items():
        if inspect.isfunction(function) and not method.startswith("_") and method not in CLOSING:
            for argument in list(inspect.signature(function).parameters)[1:]:
                found[f"{method}.{argument}"] = partial(call_store, method, argument)
    return found


CALLS = calls()


@pytest.fixture(scope="module", params=[BlockingShell, AsyncioShell])
def subject(request: pytest.FixtureRequest) -> Iterator[Subject]:
    with MemoryCluster(partitions=1) as cluster:
        with rewind.connect(cluster.url) as store:
            name = store.create_context(uuid4().hex, ordered=True).name
        shell = request.param(cluster.url, context=name)
        yield Subject(shell)
        shell.close()


def check(subject: Subject, name: str, value: object) -> None:
    allowed = BAD_ARGUMENT + NO_FAULT + (TOO_SOON if name.endswith(".timeout") and type(value) is float else ())
    try:
        CALLS[name](subject, value)
    except allowed as error:
        text = str(error)
    else:
        return
    assert len(text) <= TEXT_MAX, text[:TEXT_MAX]
    assert text.isprintable(), ascii(text)


@pytest.mark.parametrize("name", CALLS)
def test_each_awkward_value_works_or_is_refused_in_a_line(subject: Subject, name: str) -> None:
    for value in AWKWARD:
        check(subject, name, value)

    assert subject.call("append", "s", EVENT).version == subject.call("version", "s")


@pytest.mark.slow
@settings(max_examples=120, derandomize=True, database=None)
@given(st.sampled_from(sorted(CALLS.keys() - {"connect.credentials"})), st.data())  # no random file is read
def test_random_values_work_or_are_refused_in_a_line(subject: Subject, name: str, data: st.DataObject) -> None:
    check(subject, name, data.draw(hidden_values()).value)

    assert subject.call("version", "s")


class Hidden:
    """A value that Hypothesis does not try to print."""

    def __init__(self, value: object) -> None:
        self.value = value


@st.composite
def hidden_values(draw):
    return Hidden(draw(VALUES))  # With `map`, Hypothesis may print the argument.


def test_metadata_is_taken_up_to_the_limit_of_nesting_and_refused_beyond(subject: Subject) -> None:
    subject.call("append", "deep", NewEvent("T", b"", metadata=nested(NESTING_MAX)))

    [event] = subject.shell.rest(subject.call("read", "deep"))
    assert event.metadata == nested(NESTING_MAX)
    with pytest.raises(rewind.InvalidArgument, match=f"limit of {NESTING_MAX} levels"):
        subject.call("append", "deep", NewEvent("T", b"", metadata=nested(NESTING_MAX + 1)))


@pytest.mark.slow
def test_an_error_about_thousands_of_streams_names_a_few(subject: Subject) -> None:
    with pytest.raises(rewind.TooLarge, match="'2' and 4093 more"):
        subject.call("append_many", [(str(number), NewEvent("€" * 85, bytes(1900)), 0) for number in range(4096)])


def test_an_event_that_was_read_is_refused_with_the_way_to_copy_it(subject: Subject) -> None:
    [event] = subject.shell.rest(subject.call("read", "s", limit=1))

    for events in (event, [event, event]):
        with pytest.raises(rewind.InvalidArgument, match=r"copy it with NewEvent\(event.type"):
            subject.call("append", "copy", events)
