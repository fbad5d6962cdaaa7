"""`settle`, and how a worker's failure and trace can be followed."""

import asyncio
import gc
from datetime import UTC, datetime, timedelta
from functools import partial

import pytest
from app_examples.domain import CODEC, Added, RefusedError, add, append, commands_on, evolve, refuse, ring
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

import rewind
from rewind import InvalidArgument
from rewind.app import (
    AsyncCommands,
    AsyncReactor,
    AsyncTimers,
    Effects,
    Memory,
    Projection,
    ProjectionFailed,
    Reactor,
    Timer,
    Timers,
    settle,
    settle_async,
    sqlite,
)
from rewind.app.base import deadline
from rewind.otel import Tracing

START = datetime(2040, 1, 1, tzinfo=UTC)
HOUR = timedelta(hours=1)


def reactor(commands, prefix, react, cls=Reactor):
    return cls(commands, f"on-{prefix}", CODEC, react, prefix=prefix, after=None)


def test_a_chain_runs_to_its_end_in_any_order_of_workers(store):
    commands, seen = commands_on(store), Memory(list)
    append(store, "a", 1)

    settle(
        Projection(store, "all", CODEC, seen, lambda model, _, event: model.append(event.stream)),
        reactor(commands, "b", lambda *_: {"c": add(1)}),
        Timers(commands, {"t": ring}, prefix="b"),
        reactor(commands, "a", lambda *_: {"b": lambda _: [Timer("t", datetime.now(UTC)), Timer("t:2", START)]}),
    )

    with seen() as streams:
        assert streams == ["a", "b", "c"]


def test_a_reaction_to_an_early_timer_cancels_a_later_one_also_with_asyncio(store, url):
    commands_on(store).execute("a", lambda _: [Timer("t", START)])
    commands_on(store).execute("b", lambda _: [Timer("t", START + timedelta(seconds=0.15))])

    async def run():
        async with rewind.connect_async(url) as own:
            commands = AsyncCommands(own, CODEC, list, evolve)
            cancelling = reactor(commands, "a", lambda *_: {"b": lambda _: [Timer.cancel("t")]}, AsyncReactor)
            await settle_async(AsyncTimers(commands, {"t": ring}, prefix=""), cancelling, now=START + 2 * HOUR)

    asyncio.run(run())

    assert [len(commands_on(store).load(stream).state) for stream in "ab"] == [1, 0]


def test_many_timers_and_one_that_repeats_are_no_endless_chain(store):
    commands = commands_on(store)
    commands.execute("a", lambda _: [Timer("hourly", START)])
    commands.execute("b", lambda _: [Timer(f"t:{n}", START - timedelta(seconds=n + 1)) for n in range(8)])
    handlers = {"t": ring, "hourly": lambda _, timer: [Added(1), Timer("hourly", timer.at + HOUR)]}

    settle(Timers(commands, handlers, prefix=""), now=START + 7 * HOUR, max_rounds=2)

    assert [len(commands.load(stream).state) for stream in "ab"] == [8, 8]


def test_the_error_of_each_kind_of_worker_is_raised_each_time(store):
    commands = commands_on(store)
    commands.execute("a", lambda _: [Added(1), Timer("t", START)])
    workers = [
        (RefusedError, reactor(commands, "a", refuse)),
        (RefusedError, Effects(store, "e", CODEC, refuse, after=None)),
        (ProjectionFailed, Projection(store, "all", CODEC, Memory(list), refuse)),
        (RefusedError, Timers(commands, {"t": refuse}, prefix="")),
        (InvalidArgument, Timers(commands, {}, prefix="")),
    ]

    for error, worker in workers * 2:
        with pytest.raises(error):
            settle(worker, now=START)


@pytest.mark.parametrize(("copies", "limit"), [(1, "max_rounds"), (3, "max_events")])
def test_an_endless_chain_of_reactions_is_named(store, copies, limit):
    append(store, "a", 1)
    echo = reactor(commands_on(store), "a", lambda *_: {"a": add(*[1] * copies)})

    with pytest.raises(InvalidArgument, match=f"would not end.*'Added' in 'a'.*raise {limit}"):
        settle(echo, **{limit: 3 if copies == 1 else 20})


def test_a_timer_that_is_always_set_from_the_present_is_named(store):
    def again(*_):
        return [Timer("t", datetime.now(UTC) + HOUR)]

    commands = commands_on(store)
    commands.execute("a", again)

    with pytest.raises(InvalidArgument, match=r"would not end.*`timer\.at`"):
        settle(Timers(commands, {"t": again}, prefix=""), now=START, max_rounds=5)


def test_workers_that_would_share_their_progress_are_refused(store, tmp_path):
    append(store, "a", 1)
    commands, seen = commands_on(store), []
    one, other = (Reactor(commands, "r", CODEC, lambda *_: {}, prefix=prefix, after=None) for prefix in "ab")

    def view(file):
        return Projection(store, "p", CODEC, sqlite(tmp_path / file), lambda *_: seen.append(file))

    for workers in (one, other), (one, Effects(store, "r", CODEC, refuse, after=None)), (view("a"), view("a")):
        with pytest.raises(InvalidArgument, match="rename one"):
            settle(*workers)
    settle(one, one, view("b"), view("c"))

    assert seen == ["a", "b", "c"]


@pytest.mark.slow
def test_it_waits_for_what_another_store_or_member_does_and_leaves_no_lag(store, url):
    commands = commands_on(store)
    commands.execute("a", lambda _: [Timer("t", START), Timer("t:late", START + HOUR)])
    cancel = partial(reactor, commands, "b", lambda *_: {"a": lambda _: [Timer.cancel("t:late")]})

    with rewind.connect(url) as other, cancel():
        effects = Effects(
            store, "e", CODEC, lambda *_: [append(other, f"b{n}", 1) for n in range(4)], prefix="a", after=None
        )
        settle(Timers(commands, {"t": ring}, prefix="a"), effects, cancel(), now=START + 2 * HOUR)

        assert [(group.name, group.lag) for group in store.groups()] == [("e", 0), ("on-b", 0)]
    assert [each.name for each in commands.load("a").state] == ["t"]


def test_wrong_arguments_are_refused(store):
    timers = Timers(commands_on(store), {}, prefix="")

    for workers, options in (((), {}), (([timers],), {}), ((timers,), {"now": HOUR}), ((timers,), {"max_rounds": 0})):
        with pytest.raises(InvalidArgument):
            settle(*workers, **options)
    with pytest.raises(InvalidArgument, match="use settle"):
        asyncio.run(settle_async(timers))


def test_a_temporary_index_is_removed(store, tmp_path, monkeypatch):
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    timers = Timers(commands_on(store), {}, prefix="")
    assert [*tmp_path.iterdir()]

    del timers
    gc.collect()

    assert not [*tmp_path.iterdir()]


def test_a_pending_timer_has_its_error_until_it_is_replaced(store):
    commands = commands_on(store)
    commands.execute("a", lambda _: [Timer("t", START)])
    timers = Timers(commands, {"t": lambda *_: {}["gold"]}, prefix="")

    assert timers.fire_due(START) == 0
    [failed] = timers.pending()
    commands.execute("a", lambda _: [Timer("t", START + HOUR)])

    assert (failed.error.args, "gold" in repr(failed), timers.pending()[0].error) == (("gold",), False, None)


def test_reactions_and_timers_are_traced_to_their_causes_without_messages(url):
    provider, exporter, secret = TracerProvider(), InMemorySpanExporter(), "Ada"
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    with rewind.connect(url, tracing=Tracing(provider)) as store:
        commands = commands_on(store)
        append(store, "a", 1)
        setting = reactor(commands, "a", lambda *_: {"b": lambda _: [Timer("t", START)]})
        settle(setting, Timers(commands, {"t": ring}, prefix=""), now=START)
        with pytest.raises(RefusedError, match=secret):
            settle(reactor(commands, "b", lambda *_: refuse(secret)))

    spans = {span.context.span_id: span for span in exporter.get_finished_spans()}
    span, chain = (failed := [*spans.values()][-1]), []
    while span:
        chain.append(span.name)
        cause = span.links[0].context if span.links else span.parent
        span = cause and spans[cause.span_id]
    assert chain == [
        *("process Rang", "append", "execute"),
        *("process $timers", "append $timers", "execute"),
        *("process Added", "append Added"),
    ]
    assert (failed.attributes["error.type"], secret in failed.to_json()) == ("RefusedError", False)


@pytest.mark.parametrize("is_query", [False, True])
def test_a_command_that_runs_out_of_time_says_how_often_it_lost_a_race(store, monkeypatch, is_query):
    commands, rivals = commands_on(store), [1, 2, 3]

    def decide(_):
        if rivals:
            append(store, "{k}a", rivals.pop())
        else:
            monkeypatch.setattr(deadline, "now_s", lambda: float("inf"))
        return [Added(0)]

    query = (rewind.Match(types=["Added"]),) * is_query
    execute = commands.execute_query if is_query else commands.execute
    with pytest.raises(rewind.Unavailable, match=r"lost 3 races.*pause"):
        execute(*query, "{k}a", decide, timeout=100, **{"prefix": "{k}"} if is_query else {})


def test_the_error_of_after_commit_is_raised(store):
    append(store, "a", 1)

    with pytest.raises(ZeroDivisionError):
        settle(Projection(store, "all", CODEC, Memory(list), lambda *_: None, after_commit=lambda _: 1 / 0))
