"""The loads of `large_store.py`. Each runs in a process of its own, so that one client does not delay the other."""

import asyncio
import json
import os
import random
import statistics
import sys
import time
from collections.abc import Awaitable, Callable, Mapping
from importlib import import_module
from typing import Any
from uuid import uuid4

from stores.large.events import EVENT_BYTES, content, stream_name
from stores.system import Client

COMMANDS_IN_FLIGHT = 16
APPEND_INTERVAL_S = 0.02

Figures = dict[str, float]


async def run(name: str, store: str, address: Mapping[str, Any], *arguments: Any) -> Figures:
    """Connect to a store, and run a load with that client and the arguments."""
    load: Callable[..., Awaitable[Figures]] = globals()[name]
    made: type[Client] = getattr(import_module(f"stores.{store}_client"), f"{store.capitalize()}Client")
    client = await made.connect(address, COMMANDS_IN_FLIGHT if load is commands else 1)
    try:
        return await load(client, *arguments)
    finally:
        await client.close()


async def other_appends(client: Client) -> Figures:
    """Print an empty line, and append to new streams at a steady rate until standard input ends."""
    data = [os.urandom(EVENT_BYTES)]

    async def timed() -> float:
        began_s = time.monotonic()
        await (await client.append(f"new-{uuid4()}", data))
        return time.monotonic() - began_s

    await asyncio.gather(*(timed() for _ in range(100)))  # This opens a session in each partition.
    print(flush=True)  # noqa: T201
    ended = asyncio.ensure_future(asyncio.to_thread(sys.stdin.read))
    appends: list[asyncio.Future[float]] = []
    while not appends or not ended.done():
        appends.append(asyncio.ensure_future(timed()))
        await asyncio.sleep(APPEND_INTERVAL_S)
    return _latencies("other appends", await asyncio.gather(*appends))


async def idle(_client: Client, seconds: float) -> Figures:
    """Do nothing."""
    await asyncio.sleep(seconds)
    return {}


async def commands(client: Client, seconds: float, streams: int, kind: str = "random") -> Figures:
    """Read random streams whole, and append to each with the expected version. None is used twice."""
    names = (stream_name(number, kind) for number in random.sample(range(streams), streams))
    data, latencies_s, began_s = content(0, 1, kind).data, list[float](), time.monotonic()

    async def one_after_the_other() -> None:
        while (now_s := time.monotonic()) < began_s + seconds and (name := next(names, None)):
            versions = await client.read_after(name, 0)
            await client.append_after(name, versions[-1], data)
            latencies_s.append(time.monotonic() - now_s)

    await asyncio.gather(*(one_after_the_other() for _ in range(COMMANDS_IN_FLIGHT)))
    return {"commands a second": len(latencies_s) / (time.monotonic() - began_s)} | _latencies("a command", latencies_s)


async def replay(client: Client, events: int) -> Figures:
    """Read the oldest events."""
    began_s = time.monotonic()
    count = await client.read(events)
    assert count == events
    return {"events a second": count / (time.monotonic() - began_s)}


def _latencies(name: str, seconds: list[float]) -> Figures:
    return {f"{name}, median ms": 1000 * statistics.median(seconds), f"{name}, longest ms": 1000 * max(seconds)}


if __name__ == "__main__":
    json.dump(asyncio.run(run(*json.loads(sys.argv[1]))), sys.stdout)
