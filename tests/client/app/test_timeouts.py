"""Every public call that can wait ends at the client's timeout, and every worker stops, while the cluster stands still.

The calls must end while the cluster stands still, which is for less than the library's default timeout.
"""

import inspect
from collections.abc import AsyncIterator, Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import ExitStack, suppress
from dataclasses import make_dataclass
from datetime import UTC, datetime
from functools import partial
from types import SimpleNamespace

import pytest
from app_examples.domain import Added, add, evolve
from app_model.processes import AsyncProcess, Process, running_loop
from waiting import until

import rewind
from rewind import Match, NewEvent, app
from rewind.app import Codec, Memory
from rewind_node.testing import MemoryCluster

pytestmark = pytest.mark.slow

TIMEOUT_S, STANDSTILL_S = 1, 9
TIMEOUTS = rewind.Unavailable, rewind.DeadlineExceeded, rewind.OutcomeUnknown, app.BulkFailed
WORKERS = "Projection", "Reactor", "Effects", "Timers", "Workers"
EVENT = NewEvent("Added", b'{"n":1}')
Named = make_dataclass("Named", [("person", int), ("name", str, "")])
CODEC = Codec(Added | Named, tags={"person": "person"}, personal={Named: {"name": "person"}})

# The arguments of each call that waits. Each call gets new objects, on a client of its own.
WAITING = {
    "connect": lambda own: [own.url],
    "settle": lambda own: [own.Projection, own.Reactor],
    "Store.append": ["s", EVENT],
    "Store.append_many": [[("s", [EVENT], rewind.ANY)]],
    "Store.submit": ["s", EVENT],
    "Store.set_retention": (["default"], {"max_events": 10}),
    "Store.erase": ["s", [1]],
    "Store.erase_fields": ["s", [1], ["n"]],
    "Store.truncate_stream": ["s", 1],
    "Store.reset_group": ["g", None],
    "Store.group": (["g"], {"after": rewind.NOW}),
    "Store.subscribe": ([], {"after": rewind.NOW}),
    "Store.subscribe_stream": ["s", rewind.NOW],
    **{f"Store.{each}": [] for each in ["contexts", "deletions", "groups", "marks", "read_all", "status", "streams"]},
    **{f"Store.{each}": ["other"] for each in ("create_context", "delete_context", "with_context", "mark")},
    **{f"Store.{each}": ["s"] for each in ("delete_stream", "read", "version")},
    **{
        f"Store.{each}": ["g"] for each in ("delete_group", "discard_parked", "group_status", "parked", "replay_parked")
    },
    "Commands.start": ["s", [Added(1)]],
    "Commands.load": ["s"],
    "Commands.execute": ["s", add(1)],
    "Commands.execute_many": [["{k}a", "{k}b"], lambda _: [[Added(1)], [Added(1)]]],
    "Commands.execute_each": [lambda *_: [Added(1)], [(f"s{number % 3}", 1, str(number)) for number in range(99)]],
    "Commands.execute_query": [Match(), "s", add(1)],
    "Commands.forget": ["person:1"],
    "Projection.wait_for": lambda own: [own.token],
    "Timers.fire_due": [datetime.now(UTC)],
    **{f"Projection.{each}": [] for each in ["catch_up", "changes", "lag"]},
    **{f"{worker}.{each}": [] for worker in ("Reactor", "Effects") for each in ("catch_up", "lag")},
    **{each: [] for each in ["Timers.lag", "Timers.pending", "Workers.lags"]},
}
OTHERS = {
    "it waits for new events or for a stop": "Subscription.poll Group.poll Projection.run Reactor.run Effects.run "
    "Timers.run Workers.run",
    "it waits only for earlier calls, and raises nothing": "Store.close Subscription.close Group.close",
    "it asks no node": "Store.partition_of Commands.now Projection.rebuild Projection.stop Reactor.stop "
    "Effects.stop Timers.stop Workers.stop "
    "Delivery.ack Delivery.nack Delivery.park has_reached metadata sqlite django_atomic",
    "it is a part of `connect`": "Store.open_context",
}


def public(name):
    return getattr(rewind if name in rewind.__all__ else app, name)


def test_each_public_call_is_listed():
    names = {*rewind.__all__, *app.__all__}
    functions = {name.removesuffix("_async") for name in names if inspect.isfunction(public(name))}
    # A class that can wait has a counterpart for asyncio. A reader's only call is to iterate it.
    classes = [name for name in names if name.startswith("Async") or f"Async{name}" in names]
    methods = {
        f"{name.removeprefix('Async')}.{method}"
        for name in classes
        for method, _ in inspect.getmembers(public(name), inspect.isroutine)
        if not method.startswith("_")
    }

    assert functions | methods == {*WAITING, *" ".join(OTHERS.values()).split()}


def objects_of(process):
    """Return an object of each class, on a process's store."""
    store, kind = process.store, process.kind
    commands = kind("Commands")(store, CODEC, list, evolve)
    workers = {
        "Projection": kind("Projection")(store, "p", CODEC, Memory(dict), lambda *_: None),
        "Reactor": kind("Reactor")(commands, "r", CODEC, lambda *_: {"target": add(1)}, prefix="s", after=None),
        "Effects": kind("Effects")(store, "e", CODEC, lambda *_: None, after=None),
        "Timers": kind("Timers")(commands, {"t": lambda *_: [Added(2)]}, prefix=""),
    }
    return SimpleNamespace(Store=store, Commands=commands, Workers=kind("Workers")(*workers.values()), **workers)


async def finish_async(result):
    for _ in range(2):  # `submit` gives a future.
        result = await result if inspect.isawaitable(result) else result
    return await anext(result) if isinstance(result, AsyncIterator) else result


def finish(result):
    return next(result) if isinstance(result, Iterator) else result.result() if hasattr(result, "result") else result


def call(process, own, name):
    """Make a call, and take the first item or the result of what it returns."""
    given = WAITING[name](own) if callable(WAITING[name]) else WAITING[name]
    arguments, options = given if type(given) is tuple else (given, {})
    holder, _, method = name.rpartition(".")
    has_asyncio = type(process) is AsyncProcess
    function = getattr(getattr(own, holder), method) if holder else public(name + "_async" * has_asyncio)
    options = {"timeout": TIMEOUT_S} if name == "connect" else options
    return process.call(lambda: (finish_async if has_asyncio else finish)(function(*arguments, **options)))


def connected(kind, url):
    """Connect with the short timeout, which a busy machine may miss."""
    while True:
        with suppress(rewind.Unavailable):
            return kind(url, timeout=TIMEOUT_S)


@pytest.mark.parametrize("has_asyncio", [False, True])
def test_each_call_ends_at_the_clients_timeout(has_asyncio):
    with ExitStack() as stack:
        threads = stack.enter_context(ThreadPoolExecutor(len(WAITING)))  # Closing the stores ends what still waits.
        cluster, loop = stack.enter_context(MemoryCluster(partitions=2)), stack.enter_context(running_loop())
        token, prepared = stack.enter_context(rewind.connect(cluster.url)).append("s", EVENT).token, {}
        for name in WAITING:
            process = connected(partial(AsyncProcess, loop=loop) if has_asyncio else Process, cluster.url)
            stack.callback(process.call, process.store.close)
            vars(own := process.call(objects_of, process)).update(url=cluster.url, token=token)
            prepared[name] = process, own

        with cluster._turn_lock:
            calls = {name: threads.submit(call, *each, name) for name, each in prepared.items()}
            ended = wait(calls.values(), STANDSTILL_S).done

    results = {name: each.exception() if each in ended else "no end" for name, each in calls.items()}
    assert {name: each for name, each in results.items() if not isinstance(each, TIMEOUTS)} == {}


@pytest.mark.parametrize("has_asyncio", [False, True])
def test_each_worker_stops_while_it_starts_and_with_a_backlog_whatever_the_clients_timeout(has_asyncio):
    with ExitStack() as stack:
        threads = stack.enter_context(ThreadPoolExecutor(2 * len(WORKERS)))
        cluster, loop = stack.enter_context(MemoryCluster(partitions=2)), stack.enter_context(running_loop())
        process = AsyncProcess(cluster.url, loop, timeout=3600) if has_asyncio else Process(cluster.url, timeout=3600)
        stack.callback(process.call, process.store.close, TIMEOUT_S)
        due = NewEvent("$timers", b'{"t":"2020-01-01T00:00:00Z"}')
        for number in range(300):
            process.call(process.store.append, f"s{number}", [due, EVENT])
        busy, starting = ([getattr(process.call(objects_of, process), each) for each in WORKERS] for _ in range(2))
        runs = [threads.submit(process.call, each.run) for each in busy]
        until(lambda: process.call(process.store.version, "target"))

        with cluster._turn_lock:
            runs += [threads.submit(process.call, each.run) for each in starting]
            until(lambda: all(any(each.is_started for each in runners_of(worker)) for worker in starting))
            for each in *busy, *starting:
                each.stop()
            until(lambda: all(each.done() for each in runs))

    assert [each.exception() for each in runs] == [None] * len(runs)


def runners_of(worker):
    return getattr(worker, "_runners", None) or [worker._runner]
