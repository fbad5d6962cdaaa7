"""The spans of commands and projections explain their time, and have no data."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from contextvars import Context
from datetime import timedelta

import pytest
from app_examples.domain import CODEC, WAIT_S, Added, RefusedError, add, append, commands_on, count, evolve, refuse
from opentelemetry.sdk.trace import Span, SpanProcessor, TracerProvider
from opentelemetry.trace import SpanKind, StatusCode, get_current_span
from waiting import until, until_async

import rewind
from rewind import DeadlineExceeded, Match, NewEvent, WrongExpectedVersion
from rewind.app import (
    AsyncCommands,
    AsyncEffects,
    AsyncProjection,
    BulkFailed,
    Commands,
    Memory,
    Projection,
    ProjectionFailed,
    Reactor,
    Timer,
    Timers,
    sqlite,
)
from rewind.app.commands import shared_appends, stream_commands
from rewind.otel import LINKS_MAX, Tracing

PERSONAL = "Lovelace"


class Recorder(SpanProcessor):
    """All spans, in the order of their beginnings."""

    def __init__(self):
        self.spans, provider = [], TracerProvider(shutdown_on_exit=False)
        provider.add_span_processor(self)
        self.tracing, self.open = Tracing(provider), provider.get_tracer("application").start_as_current_span

    def on_start(self, span, parent_context=None):  # noqa: ARG002 - an override
        self.spans.append(span)

    def named(self, prefix):
        return [span for span in self.spans if span.name.startswith(prefix)]

    def commands(self, *names):
        return [tuple(noted(span, name) for name in names) for span in self.named("execute")]


def noted(span, name):
    return span.attributes.get(f"messaging.rewind.command.{name}")


def error_of(span):
    assert ("error.type" in span.attributes) == (span.status.status_code is StatusCode.ERROR)
    return span.attributes.get("error.type")


def ignore(*_):
    pass


def linked(span):
    return [link.context.span_id for link in span.links]


def ids(spans):
    return [span.context.span_id for span in spans]


@pytest.fixture
def recorder(caplog):
    """Yield a recorder, and check at the end what holds for all spans."""
    yield (recorder := Recorder())
    assert [span.name for span in recorder.spans if not span.end_time or PERSONAL in span.to_json()] == []
    assert not get_current_span().get_span_context().is_valid
    assert [each.message for each in caplog.get_records("call") if each.name.startswith("opentelemetry")] == []


@pytest.fixture
def traced(url, recorder):
    with rewind.connect(url, tracing=recorder.tracing, timeout=WAIT_S) as store:
        yield store


@pytest.fixture
def patient(monkeypatch):
    for module in shared_appends, stream_commands:
        monkeypatch.setattr(module, "OPEN_S", WAIT_S)
    monkeypatch.setattr(shared_appends, "SPREAD_S", WAIT_S)


def execute_query(commands, stream, decide, **options):
    return commands.execute_query(Match(types=["Added"]), stream, decide, prefix=stream, **options)


CALLS = pytest.mark.parametrize("execute", [Commands.execute, execute_query])


@CALLS
def test_a_command_s_span_covers_its_fold_its_decisions_and_its_appends(store, traced, recorder, execute):
    append(store, "{s}", *range(10))
    rivals = [1, 2, 3]

    def decide(state):
        with recorder.open("decide"):
            if rivals:
                append(store, "{s}", rivals.pop())
            return count(state)

    def fold(state, event):
        parents.add(get_current_span())
        return evolve(state, event)

    parents = set()
    with recorder.open("request"):
        execute(Commands(traced, CODEC, list, fold), "{s}", decide, metadata={"user": PERSONAL})

    request, command, *parts = recorder.spans
    assert (command.name, command.parent, error_of(command), parents) == ("execute", request.context, None, {command})
    assert [span.name for span in parts if span.parent == command.context] == ["decide", "append Added"] * 4
    folded = 13 if execute is Commands.execute else 10 + 11 + 12 + 13
    assert recorder.commands("folded_events", "conflicts", "repeated") == [(folded, 3, False)]
    assert noted(command, "decide_duration") > 0


def test_each_call_has_one_span_with_its_streams_and_the_events_that_it_has_folded(store, traced, recorder):
    append(store, "{k}b", 1, 2, 3, 4)
    store.truncate_stream("{k}b", before=3)
    commands = commands_on(traced, partial=True)

    commands.start("{k}a", [Added(1)])
    commands.execute("{k}a", count)
    append(store, "{k}c", 1, 2, 3)
    commands.execute_many(["{k}a", "{k}c", "{k}d"], lambda _: [[Added(1)]] * 3)
    commands.load("{k}c", version=2)
    commands.load("{k}b")

    spans = [span for span in recorder.spans if span.kind is SpanKind.INTERNAL]
    # A stream with a tombstone is folded twice.
    counts = [("execute", 0), ("execute", 0), ("execute", 3), ("load", 2), ("load", 6)]
    assert [(span.name, noted(span, "folded_events")) for span in spans] == counts
    assert spans[0].attributes["messaging.destination.name"] == "{k}a"
    assert spans[2].attributes["messaging.rewind.destination.streams"] == ("{k}a", "{k}c", "{k}d")


@CALLS
def test_a_repetition_says_so_and_a_refusal_is_no_error(traced, recorder, execute):
    commands = commands_on(traced)

    for decide, command_id in (count, "a"), (count, "a"), (add(), "b"), (lambda _: refuse(PERSONAL), "c"):
        with suppress(RefusedError):
            execute(commands, "{s}", decide, id=command_id)
    with pytest.raises(WrongExpectedVersion):
        commands.execute("{s}", count, expected=0)

    answers = [(False, None), (True, None), (False, None), (False, "RefusedError"), (False, "WrongExpectedVersion")]
    assert recorder.commands("repeated", "refusal") == answers
    assert [*map(error_of, recorder.named("execute"))] == [None] * 5


@CALLS
def test_a_fold_that_fails_is_an_error_with_its_frames_and_without_its_message(store, traced, recorder, execute):
    append(store, "{s}", 1)
    store.append("{t}", NewEvent("Added", f'{{"n": "{PERSONAL}"}}'.encode()))

    with pytest.raises(RefusedError):
        execute(Commands(traced, CODEC, list, lambda *_: refuse(PERSONAL)), "{s}", count)
    with pytest.raises(rewind.app.UndecodableEvent):
        execute(commands_on(traced), "{t}", count)

    assert [*map(error_of, recorder.spans)] == ["RefusedError", "UndecodableEvent"]
    [event] = recorder.spans[0].events
    assert event.attributes["exception.type"] == "app_examples.domain.RefusedError"
    assert "in refuse" in event.attributes["exception.stacktrace"]


def test_a_command_s_span_includes_its_wait_for_a_busy_stream(traced, recorder):
    commands, has_begun = commands_on(traced), threading.Event()

    def slow(state):
        has_begun.set()
        until(lambda: commands._executor._cache._locks["s"]().waiters)
        with recorder.open("while the other waits"):
            return count(state)

    with ThreadPoolExecutor(1) as pool:
        first = pool.submit(commands.execute, "s", slow)
        has_begun.wait(WAIT_S)
        commands.execute("s", count)
        first.result()

    (_, waiter), [inner] = recorder.named("execute"), recorder.named("while")
    assert (waiter.parent, waiter.start_time < inner.start_time) == (None, True)
    assert noted(waiter, "wait_duration") * 1e9 > inner.end_time - inner.start_time


@pytest.mark.asyncio
@pytest.mark.usefixtures("patient")
async def test_four_commands_that_share_an_append_look_like_four_commands(store, url, recorder):
    async def request(commands):
        with recorder.open("request"):
            await commands.execute("s", count)

    async with rewind.connect_async(url, tracing=recorder.tracing) as own:
        commands = AsyncCommands(own, CODEC, list, evolve)
        await asyncio.gather(*(request(commands) for _ in range(4)))

    spans, [shared] = recorder.named("execute"), recorder.named("append")
    assert [span.parent for span in spans] == [span.context for span in recorder.named("request")]
    assert [int(event.metadata["traceparent"].split("-")[2], 16) for event in store.read("s")] == ids(spans)
    assert (len(spans), linked(shared)) == (4, ids(spans))


@pytest.mark.asyncio
@pytest.mark.parametrize("is_bulk", [False, True])
async def test_cancelled_commands_end_their_spans(url, memory, recorder, is_bulk):
    async with rewind.connect_async(url, tracing=recorder.tracing, timeout=WAIT_S) as own:
        commands = AsyncCommands(own, CODEC, list, evolve)
        with memory.unavailable():
            calls = [commands.execute_each(refuse, [("s", 1, "a")]) if is_bulk else commands.execute("s", count)]
            tasks = [*map(asyncio.create_task, [*calls, commands.execute("s", count)])]
            await until_async(lambda: len(recorder.spans) == 2)
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)

    assert [*map(error_of, recorder.spans)] == ["CancelledError"] * 2


@pytest.mark.asyncio
async def test_a_command_that_is_closed_in_another_context_ends_its_span_quietly(url, recorder):
    """The garbage collector does so with the tasks of a loop that has ended."""
    async with rewind.connect_async(url, tracing=recorder.tracing) as own:
        command = AsyncCommands(own, CODEC, list, evolve).execute("s", count)
        command.send(None)
        assert not get_current_span().is_recording()
        Context().run(command.close)

    assert [*map(error_of, recorder.spans)] == ["GeneratorExit"]


@pytest.mark.parametrize("is_asyncio", [False, True])
@pytest.mark.usefixtures("patient")
def test_each_command_of_a_bulk_job_has_its_own_span(store, url, traced, recorder, is_asyncio):
    current = {}

    def decide(state, item):
        current[item] = get_current_span()
        return {"b1": refuse, "c2": lambda _: 1 / 0}.get(item, count)(state)

    async def with_asyncio():
        async with rewind.connect_async(url, tracing=recorder.tracing, timeout=WAIT_S) as own:
            await AsyncCommands(own, CODEC, list, evolve).execute_each(decide, job, go_on=RefusedError)

    job = [(item[0], item, item) for item in ["a1", "a2", "b1", "b2", "c1", "c2", "c3", "d1"]]
    with recorder.open("job") as parent, pytest.raises(BulkFailed):
        asyncio.run(with_asyncio()) if is_asyncio else commands_on(traced).execute_each(decide, job, go_on=RefusedError)

    assert (len(current), sorted(ids(current.values()))) == (7, sorted(ids(recorder.named("execute"))))
    assert [span.parent for span in current.values()] == [parent.context] * 7
    refusals = {item: noted(span, "refusal") for item, span in current.items() if noted(span, "refusal")}
    assert refusals == {"b1": "RefusedError", "c2": "ZeroDivisionError"}
    assert [linked(span) for span in recorder.named("append") if len(span.links) > 1] == [
        ids([current["a1"], current["a2"]])
    ]
    [lone] = [span for span in recorder.named("append") if span.attributes["messaging.destination.name"] == "d"]
    assert (lone.parent, store.version("a")) == (current["d1"].context, 2)


def test_the_commands_of_reactors_and_timers_are_children_of_their_causes_spans(store, traced, recorder):
    commands = commands_on(traced)
    append(store, "a", 1)
    setting = {"b": lambda _: [Timer.after("t", timedelta(0))]}

    for _ in range(2):
        Reactor(commands, "r", CODEC, lambda *_: setting, prefix="a", after=None).catch_up()
        store.delete_group("r")
    Timers(commands, {"t": lambda *_: []}, prefix="b").fire_due(commands.now() + timedelta(days=1))

    assert [span.parent for span in recorder.named("execute")] == [each.context for each in recorder.named("process")]
    assert recorder.commands("repeated") == [(False,), (True,), (False,)]


def test_a_span_that_cannot_be_ended_fails_no_command(url, monkeypatch, caplog):
    monkeypatch.setattr(Span, "end", refuse)

    with rewind.connect(url, tracing=Recorder().tracing) as store:
        assert commands_on(store).execute("s", count).version == 1

    assert "could not be ended" in caplog.text


@pytest.mark.parametrize("in_bulk", [False, True])
def test_each_batch_is_a_span_that_links_to_its_appends(store, traced, recorder, in_bulk):
    for stream in "abc":
        append(traced, stream, 1, 2)
    unreadable = [{"traceparent": PERSONAL}, {"traceparent": [7]}]
    store.append("d", [NewEvent("Added", b'{"n": 1}', metadata=each) for each in unreadable])
    current = []

    def note(*_):
        current.append(get_current_span())

    options = {"batch": 2, "after_commit": note, "apply_many": note if in_bulk else None}
    with recorder.open("caller") as caller:
        Projection(traced, "view", CODEC, Memory(list), note, **options).catch_up()

    spans, appends = recorder.named("process"), ids(recorder.named("append"))
    assert [(span.name, span.kind, span.parent) for span in spans] == [
        ("process view", SpanKind.CONSUMER, caller.context)
    ] * 4
    assert [span.attributes["messaging.batch.message_count"] for span in spans] == [2] * 4
    assert [*map(linked, spans)] == [*([each] for each in appends), []]
    assert [*dict.fromkeys(current)] == spans


def test_a_large_batch_has_a_bounded_number_of_links(store, traced, recorder):
    contexts = [{"traceparent": f"00-{number:032x}-{number:016x}-01"} for number in range(1, 2 * LINKS_MAX)]
    store.append("s", [NewEvent("Added", b'{"n": 1}', metadata=each) for each in contexts])

    Projection(traced, "view", CODEC, Memory(list), ignore).catch_up()

    assert [(linked(span), span.dropped_links) for span in recorder.spans] == [([*range(1, LINKS_MAX + 1)], 0)]


@pytest.mark.parametrize("in_bulk", [False, True])
def test_a_failed_batch_has_the_class_of_its_handler_s_error(store, traced, recorder, tmp_path, in_bulk):
    append(store, "s", 1, 2)

    def fail(*_):
        refuse(PERSONAL)

    view = Projection(traced, "view", CODEC, sqlite(tmp_path / "db"), fail, apply_many=fail if in_bulk else None)
    with pytest.raises(ProjectionFailed):
        view.catch_up()

    assert [*map(error_of, recorder.spans)] == ["RefusedError"] * (1 + in_bulk)


def test_a_batch_that_another_runner_has_applied_is_no_span(store, traced, recorder, tmp_path, monkeypatch):
    append(store, "s", 1)
    view, other = (Projection(each, "view", CODEC, sqlite(tmp_path / "db"), ignore) for each in (traced, store))
    prepare = view._runner.applier._prepare

    async def overtaken(*arguments):
        other.catch_up()
        return await prepare(*arguments)

    monkeypatch.setattr(view._runner.applier, "_prepare", overtaken)
    view.catch_up()

    assert recorder.spans == []


@pytest.mark.asyncio
async def test_running_workers_stay_out_of_the_trace_that_has_started_them(store, url, recorder):
    async with rewind.connect_async(url, tracing=recorder.tracing, timeout=WAIT_S) as own:
        view = AsyncProjection(own, "view", CODEC, Memory(list), ignore)
        with recorder.open("request") as request:
            with pytest.raises(DeadlineExceeded):
                await view.wait_for(token := append(store, "s", 1).token, timeout=0.01)
            async with view, AsyncEffects(own, "mail", CODEC, ignore, after=None):
                await view.wait_for(token)
                await until_async(lambda: recorder.named("process Added"))

    waits = [(span.name, span.parent, error_of(span)) for span in recorder.named("wait_for")]
    assert waits == [("wait_for view", request.context, error) for error in ("DeadlineExceeded", None)]
    assert sorted((span.name, span.parent) for span in recorder.named("process")) == [
        ("process Added", None),
        ("process view", None),
    ]
