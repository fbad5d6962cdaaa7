"""Effect workers, blocking and asyncio: keys, order, failures, and what they share with reactors."""

import asyncio
import threading
from functools import partial
from unittest.mock import Mock
from uuid import UUID, uuid4

import pytest
from app_examples.domain import CODEC, WAIT_S, Added, Rang, RefusedError, append, refuse, until
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.trace import get_current_span

import rewind
from rewind import InvalidArgument
from rewind.app import AsyncEffects, Codec, Effects, Erased, Tombstone, UndecodableEvent, settle, settle_async
from rewind.app.base.runtimes import CONCURRENCY, Blocking, run_blocking
from rewind.app.reactors import actions, reactor_worker
from rewind.otel import Tracing


@pytest.fixture(autouse=True)
def short_pauses(monkeypatch):
    monkeypatch.setattr(reactor_worker, "retry_pause_s", lambda _: 0.01)


def calls_of(store, name="e", codec=CODEC, **options):
    perform = Mock()
    Effects(store, name, codec, perform, after=None, **options).catch_up()
    return [each.args for each in perform.call_args_list]


def test_a_key_belongs_to_one_worker_and_event_and_outlives_a_reset_and_an_erasure(store):
    append(store, "s", 1, 1)

    first, others = calls_of(store), calls_of(store, "other")
    store.erase("s", [1])
    store.reset_group("e", None)
    again = calls_of(store)

    assert [value for value, *_ in again] == [Erased("Added"), Added(1), Tombstone("$erased")]
    assert [key for *_, key in again[:2]] == [str(UUID(key)) for *_, key in first]
    assert len({key for *_, key in first + others + again}) == 5


def test_the_key_of_an_effect_never_changes_and_differs_between_contexts(cluster):
    cause, perform = rewind.Event("order-1", 2, "Placed", b"", 3, 4, 5, b"", None), Mock()

    with rewind.connect(cluster.url) as store:
        for each in store, store.with_context(store.create_context(f"t-{uuid4()}").name):
            run_blocking(actions.effect(Blocking(each), "mail", perform).run(None, cause))

    default, other = (each.args[2] for each in perform.call_args_list)
    assert default == "2a1c71f8-f4c0-82a1-9f35-5c8200000001" != other


def test_a_failure_is_retried_with_its_key_and_holds_back_only_its_stream(store, caplog):
    calls, is_down, secret = [], True, "private"

    def perform(value, _, key):
        calls.append((value.n, key))
        if value.n == 1 and is_down:
            refuse(secret)

    append(store, "a", 1, 2)
    with Effects(store, "e", CODEC, perform, after=None) as effects:
        until(lambda: len(calls) > 2)
        append(store, "b", 3)
        until(lambda: 3 in dict(calls))
        error, is_down = effects.error, False
        until(lambda: not store.group_status("e").lag and effects.error is None)

    assert (type(error), [n for n, _ in dict.fromkeys(calls)]) == (RefusedError, [1, 3, 2])
    assert "effect worker 'e' will try event 1 of stream 'a' again" in caplog.text
    assert secret not in caplog.text


@pytest.mark.slow
def test_the_last_attempt_parks_and_a_replay_has_the_same_key(store):
    perform = Mock(side_effect=[RefusedError, RefusedError, None, None])
    append(store, "s", 1, 2)

    with Effects(store, "e", CODEC, perform, after=None, max_attempts=2):
        until(lambda: store.group_status("e").parked and perform.call_count == 3)
        [parked] = store.parked("e")
        store.replay_parked("e")
        until(lambda: perform.call_count == 4)

    calls = [(each.args[0].n, each.args[2]) for each in perform.call_args_list]
    assert ([n for n, _ in calls], len(set(calls)), "RefusedError" in parked.reason) == ([1, 1, 2, 1], 2, True)


def test_an_unknown_type_fails_or_is_skipped_unless_another_version_reads_it(store):
    append(store, "s", 1)

    with pytest.raises(UndecodableEvent, match="is unknown"):
        calls_of(store, codec=Codec(Rang))
    assert calls_of(store, codec=Codec(Rang), skip_unknown=True) == calls_of(store) == []
    append(store, "s", 2)
    with pytest.raises(UndecodableEvent, match="another version"):
        calls_of(store, codec=Codec(Rang), skip_unknown=True)


@pytest.mark.slow
def test_all_calls_of_a_batch_run_at_once_and_a_stop_waits_for_them(store):
    began, may_end = [], threading.Event()
    store.append_many([(f"{{k}}{n}", [CODEC.encode(Added(n))], rewind.ANY) for n in range(CONCURRENCY + 8)])

    with Effects(
        store, "e", CODEC, lambda value, *_: began.append(value) or may_end.wait(WAIT_S), after=None
    ) as effects:
        until(lambda: len(began) == CONCURRENCY)
        effects.stop()
        may_end.set()

    assert (len(began), store.group_status("e").lag) == (CONCURRENCY, 8)


def test_a_call_is_in_a_span_that_links_to_the_append(url):
    spans = []
    with rewind.connect(url, tracing=Tracing(TracerProvider())) as store:
        append(store, "s", 1)

        settle(Effects(store, "e", CODEC, lambda *_: spans.append(get_current_span()), after=None))

    assert [(span.name, len(span.links)) for span in spans] == [("process Added", 1)]


@pytest.mark.asyncio
async def test_with_asyncio_the_function_may_be_a_coroutine_whose_own_cancellations_are_failures(store, url):
    done, failures = asyncio.Queue(), ["cancelled", "group"]

    async def fail():
        refuse()

    async def perform(value, *_):
        await asyncio.sleep(0)
        match failures.pop() if failures else None:
            case "group":
                async with asyncio.TaskGroup() as group:
                    group.create_task(fail())
            case "cancelled":
                raise asyncio.CancelledError
        done.put_nowait(value.n)

    append(store, "s", 1, 2)
    async with rewind.connect_async(url) as own:
        make = partial(AsyncEffects, own, codec=CODEC, after=None)
        async with make("e", perform=perform):
            assert [await done.get(), await done.get()] == [1, 2]
        await settle_async(make("awaited", perform=perform), make("plain", perform=lambda *_: done.put_nowait(0)))

    assert ([done.get_nowait() for _ in range(4)], failures) == ([1, 2, 0, 0], [])


async def asynchronous(*_):
    pass


def generator(*_):
    yield


@pytest.mark.parametrize(
    "mistake", [{"perform": asynchronous}, {"perform": generator}, {"perform": None}, {"store": None}, {"name": ""}]
)
def test_mistakes_are_refused_at_the_start(store, mistake):
    with pytest.raises(InvalidArgument):
        Effects(**{"store": store, "name": "e", "codec": CODEC, "perform": refuse, "after": None} | mistake)


def test_a_blocking_worker_refuses_a_coroutine_however_it_is_made(store):
    class Mailer:
        __call__ = asynchronous

    append(store, "s", 1)

    with pytest.raises(InvalidArgument, match="use AsyncEffects"):
        Effects(store, "e", CODEC, Mailer(), after=None)
    with pytest.raises(InvalidArgument, match="use AsyncEffects"):
        settle(Effects(store, "e", CODEC, lambda *_: asyncio.sleep(1), after=None))


def test_a_call_that_hangs_is_reported_until_it_returns(store, monkeypatch):
    monkeypatch.setattr(reactor_worker, "STALL_S", 0)
    may_end = threading.Event()
    append(store, "s", 1)

    with Effects(store, "e", CODEC, lambda *_: may_end.wait(WAIT_S), after=None) as effects:
        until(lambda: "has been in one batch" in str(effects.error))
        with pytest.raises(rewind.DeadlineExceeded):  # It is no failure, so a caller goes on waiting.
            effects.catch_up(timeout=0.1)
        may_end.set()
        until(lambda: effects.error is None)
