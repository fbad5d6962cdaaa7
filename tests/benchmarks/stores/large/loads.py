"""The loads of `large_store.py`. Each runs in a process of its own, so that one client does not delay the other."""

import asyncio
import os
import random
import statistics
import time
from collections.abc import Awaitable, Callable, Mapping
from importlib import import_module
from threading import Event
from typing import Any
from uuid import uuid4

from stores.large.subjects import EVENT_BYTES, stream_name
from stores.system import Client

COMMANDS_IN_FLIGHT = 16
APPEND_INTERVAL_S = 0.02

Figures = dict[str, float]


def run(load: Callable[..., Awaitable[Figures]], store: str, address: Mapping[str, Any], *arguments: Any) -> Figures:
    """Connect to a store, and run a load with that client and the arguments."""

    async def connected() -> Figures:
        made: type[Client] = getattr(import_module(f"stores.{store}_client"), f"{store.capitalize()}Client")
        client = await made.connect(address, COMMANDS_IN_FLIGHT if load is commands else 1)
        try:
            return await load(client, *arguments)
        finally:
            await client.close()

    return asyncio.run(connected())


async def other_appends(client: Client, begun: Event, ended: Event) -> Figures:
    """Append to new streams at a steady rate, however long each append takes, from `begun` until `ended`."""
    data = [os.urandom(EVENT_BYTES)]

    async def timed() -> float:
        began_s = time.monotonic()
        await (await client.append(f"new-{uuid4()}", data))
        return time.monotonic() - began_s

    await asyncio.gather(*(timed() for _ in range(100)))  # This opens a session in each partition.
    begun.set()
    appends: list[asyncio.Future[float]] = []
    while not appends or not ended.is_set():
        appends.append(asyncio.ensure_future(timed()))
        await asyncio.sleep(APPEND_INTERVAL_S)
    return _latencies("other appends", await asyncio.gather(*appends))


async def idle(_client: Client, seconds: float) -> Figures:
    """Do nothing."""
    await asyncio.sleep(seconds)
    return {}


async def commands(client: Client, seconds: float, streams: int) -> Figures:
    """Read random streams whole, and append to each with the expected version. None is used twice."""
    names = map(stream_name, random.sample(range(streams), streams))
    data, latencies_s, began_s = os.urandom(EVENT_BYTES), list[float](), time.monotonic()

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
