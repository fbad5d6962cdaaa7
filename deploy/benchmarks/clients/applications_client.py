"""The measured processes of `applications.py`. The plain loop also runs in installations without `rewind.app`."""

import asyncio
import json
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from functools import partial
from statistics import median
from timeit import repeat
from uuid import uuid4

import msgspec
import psutil

import rewind

with suppress(ImportError):
    from rewind import app

TIMEOUT_S = 60
IDLE_TIMERS = 5
IDLE_REACTIONS = 50
Figures = dict[str, float]


@dataclass
class Added:
    """The only event."""

    n: int


decode = msgspec.json.Decoder(Added).decode


def evolve(total: int, event: Added) -> int:
    """Return the sum after an event."""
    return total + event.n


def decide(*_: object) -> list[Added]:
    """Decide a command or a timer."""
    return [Added(1)]


def features() -> Figures:
    """Say whether this installation has `rewind.app`."""
    return {"app": "rewind.app" in sys.modules}


def plain_command(store: rewind.Store, stream: str) -> None:
    """Read, decide and append, until there is no conflict."""
    while True:
        total = version = 0
        for event in store.read(stream):
            total, version = evolve(total, decode(event.data)), event.version
        with suppress(rewind.WrongExpectedVersion):
            store.append(
                stream, [rewind.NewEvent("Added", msgspec.json.encode(each)) for each in decide(total)], version
            )
            return


def command_of(store: rewind.Store, stream: str, way: str) -> Callable[[], object]:
    """Return a function that executes one command."""
    if way == "plain":
        return partial(plain_command, store, stream)
    made = app.Commands(store, app.Codec(Added), int, evolve, cache_bytes=0 if way == "no cache" else 1 << 20)
    return partial(made.execute, stream, decide, timeout=TIMEOUT_S)


def commands(servers: str, way: str, number: int, events: int, threads: int, caches: int) -> Figures:
    """Fill a stream one event at a time, and execute commands on it."""
    with rewind.connect(servers, timeout=TIMEOUT_S) as store, ThreadPoolExecutor(threads) as pool:
        stream, each = uuid4().hex, number // threads
        for _ in range(events):
            store.append(stream, rewind.NewEvent("Added", b'{"n":1}'))
        functions = [command_of(store, stream, way) for _ in range(caches)] * (threads // caches)
        functions[0]()
        began_s, cpu_s = time.perf_counter(), time.process_time()
        done = sum(pool.map(lambda command: len([command() for _ in range(each)]), functions))
        return {"rate": done / (time.perf_counter() - began_s), "cpu_us": 1e6 * (time.process_time() - cpu_s) / done}


def worker_of(store: rewind.Store, path: str) -> "app.Timers":
    """Return a worker for all timers, with an empty cache."""
    return app.Timers(app.Commands(store, app.Codec(Added), int, evolve), {"t": decide}, path, prefix="")


def index(servers: str, path: str) -> Figures:
    """Build the index, and list the first timers."""
    with rewind.connect(servers, timeout=TIMEOUT_S) as store, ThreadPoolExecutor(1) as pool:
        process, worker, cpu_s = psutil.Process(), worker_of(store, path), time.process_time()
        before = peak = process.memory_info().rss
        building = pool.submit(worker.pending)
        while not building.done():
            time.sleep(0.1)
            peak = max(peak, process.memory_info().rss)
        building.result()
        return {
            "indexing, seconds of CPU": time.process_time() - cpu_s,
            "indexing, most memory added, MiB": (peak - before) / 2**20,
            "listing, median ms": 1000 * median(repeat(worker.pending, number=1)),
        }


def set_timers(store: rewind.Store, number: int, at: datetime) -> None:
    """Set a timer in each of so many new streams."""
    event = rewind.NewEvent("$timers", msgspec.json.encode({"t": at}))
    for future in [store.submit(f"due-{uuid4()}", event) for _ in range(number)]:
        future.result()


def fire(servers: str, path: str, due: int) -> Figures:
    """Fire a backlog, then single timers, then a backlog with asyncio."""
    with (
        rewind.connect(servers, timeout=TIMEOUT_S) as store,
        store.subscribe(after=rewind.NOW, types=["Added"]) as fired,
    ):
        set_timers(store, due, datetime.now(UTC))
        began_s, delays_s = time.perf_counter(), []
        with worker_of(store, path):
            for _ in range(due):
                next(fired)
            rate = due / (time.perf_counter() - began_s)
            for number in range(IDLE_TIMERS):
                set_timers(store, 1, at := datetime.now(UTC) + timedelta(seconds=0.2 + 0.02 * number))
                delays_s.append((next(fired).time - at).total_seconds())
        set_timers(store, due, datetime.now(UTC))
    return {
        "timers fired a second": rate,
        "longest delay of an idle worker, ms": 1000 * max(delays_s),
        "longest stall of the loop of AsyncTimers, ms": 1000 * asyncio.run(longest_stall_s(servers, path)),
    }


async def longest_stall_s(servers: str, path: str) -> float:
    """Index and fire what is due, and return the longest time between two turns of another task."""
    async with rewind.connect_async(servers, timeout=TIMEOUT_S) as store:
        worker = app.AsyncTimers(
            app.AsyncCommands(store, app.Codec(Added), int, evolve), {"t": decide}, path, prefix=""
        )
        firing, longest_s = asyncio.create_task(worker.fire_due(datetime.now(UTC))), 0.0
        while not firing.done():
            began_s = time.perf_counter()
            await asyncio.sleep(0.001)
            longest_s = max(longest_s, time.perf_counter() - began_s)
        await firing
    return longest_s


def reactor(servers: str, events: int) -> Figures:
    """Work off a backlog with a target for each event, and one with a single target. Then react to single events."""
    with (
        rewind.connect(servers, timeout=TIMEOUT_S) as store,
        store.subscribe(after=rewind.NOW, prefix="target-") as effects,
    ):
        codec, figures = app.Codec(Added), {}

        def react(value: object, _: rewind.Event) -> dict[str, Callable[[int], list[Added]]]:
            return {f"target-{value.n}": decide} if isinstance(value, Added) else {}

        worker = app.Reactor(app.Commands(store, codec, int, evolve), "r", codec, react, after=None, prefix="source-")
        for name, targets in (("a target for each", events), ("one target", 1)):
            for future in [store.submit(f"source-{n}", codec.encode(Added(n % targets))) for n in range(events)]:
                future.result()
            began_s = time.perf_counter()
            with worker:
                for _ in range(events):
                    next(effects)
                figures[f"reactions a second, {name}"] = events / (time.perf_counter() - began_s)
        delays_s = []
        with worker:
            for n in range(1, IDLE_REACTIONS + 1):
                began_s = time.perf_counter()
                store.append(f"source-{n}", codec.encode(Added(n)))
                next(effects)
                delays_s.append(time.perf_counter() - began_s)
    return figures | {"from append to visible effect, median ms": 1000 * median(delays_s)}


if __name__ == "__main__":
    function, *arguments = json.loads(sys.argv[1])
    json.dump(globals()[function](*arguments), sys.stdout)
