"""The subscriber of a client process: it records when each event arrives, until the parent tells it to stop.

It supports both the asyncio and the blocking client, because they wait differently: on an event loop, or in a thread.
"""

import asyncio
import threading
import time
from collections.abc import Awaitable, Callable
from functools import partial

from rewind.aio.store import AsyncStore
from rewind.bench.position_times import PositionTimes
from rewind.bench.tasks import SubscribeTask
from rewind.blocking.store import Store
from rewind.core.feed import NOW
from rewind.events import Event
from rewind.urls import Target

KIND = "delivery"
DELIVERY_TIMEOUT_S = 30.0  # an acknowledged event that takes longer counts as never delivered
POLL_S = 0.01

Heads = dict[int, int]  # the newest position in each partition
StopAt = Callable[[], Awaitable[Heads]]  # It waits until the appends are over, and returns their last positions.


class Listener:
    """The recorder of each event's arrival time, and of the newest position received in each partition."""

    def __init__(self) -> None:
        self.position_times = PositionTimes()
        self._seen: Heads = {}

    def accept(self, event: Event) -> None:
        """Record that an event has arrived now."""
        self.position_times.add(event.partition, event.position)
        self._seen[event.partition] = event.position

    async def until(self, heads: Heads) -> None:
        """Wait until all events up to these positions have arrived, or until the timeout."""
        give_up = time.monotonic() + DELIVERY_TIMEOUT_S
        while any(self._seen.get(partition, 0) < head for partition, head in heads.items()):
            if time.monotonic() > give_up:
                return
            await asyncio.sleep(POLL_S)

    @property
    def count(self) -> int:
        """The number of events received."""
        return self.position_times.count


async def subscribe(store: AsyncStore, ready: Callable[[], None], stop_at: StopAt, task: SubscribeTask) -> Listener:
    """Subscribe from now on, call `ready`, and receive events up to the positions that `stop_at` returns."""
    listener = Listener()

    async def listen() -> None:
        async for event in subscription:
            listener.accept(event)

    async with store.subscribe(after=NOW, from_leaders=task.from_leaders, ordered=task.ordered) as subscription:
        listening = asyncio.create_task(listen())
        ready()
        await listener.until(await stop_at())
        listening.cancel()
        await asyncio.gather(listening, return_exceptions=True)
    return listener


async def subscribe_blocking(
    target: Target, ready: Callable[[], None], stop_at: StopAt, task: SubscribeTask
) -> Listener:
    """Do what `subscribe` does, but with the blocking store in a thread."""
    listener = Listener()
    with Store(target) as store:
        await asyncio.to_thread(store.open_context)
        begin = partial(store.subscribe, after=NOW, from_leaders=task.from_leaders, ordered=task.ordered)
        subscription = await asyncio.to_thread(begin)

        def listen() -> None:
            for event in subscription:
                listener.accept(event)

        listening = threading.Thread(target=listen, name="listener")
        listening.start()
        try:
            ready()
            await listener.until(await stop_at())
        finally:
            subscription.close()
            await asyncio.to_thread(listening.join)
    return listener
