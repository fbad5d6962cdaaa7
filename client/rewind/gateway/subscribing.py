"""`/v1/subscribe`: a subscription as Server-Sent Events.

Each message is a *page*, a JSON object with a list of events. Its ID is the checkpoint after those events, so a caller
that reconnects with `Last-Event-ID` gets each event once. The first message is sent at once, because a caller that
starts at `now` has no ID to resume with before it.
Heartbeats are empty pages and not comments, because `EventSource` does not show comments.
"""

import asyncio
import time
from contextlib import suppress

from starlette.requests import Request
from starlette.types import Receive, Send

from rewind.aio.store import AsyncStore
from rewind.aio.subscription import AsyncSubscription
from rewind.errors import RewindError
from rewind.gateway.event_json import event_json, page_json
from rewind.gateway.limits import Limits, Quota
from rewind.gateway.problems import problem_of
from rewind.gateway.queries import Query

PATH = "/v1/subscribe"
PARAMETERS = ("after", "type", "prefix", "ordered", "skip_expired", "base64")
HEADERS = (
    (b"content-type", b"text/event-stream"),
    (b"cache-control", b"no-store, no-transform"),
    (b"x-accel-buffering", b"no"),  # Without this, nginx holds messages back until its buffer is full.
)
# A subscription can catch up without an event, and then nothing wakes its poll. So it polls after this time, and then
# at doubling intervals, which keeps many subscribers cheap while the cluster is slow.
CATCH_UP_POLL_S = 0.05


class Subscribers:
    """The subscriptions of a gateway. They all end when `stopping` is set."""

    def __init__(self, limits: Limits, stopping: asyncio.Event) -> None:
        self._limits = limits
        self._stopping = stopping
        refusal = f"the gateway serves {limits.stores} other subscriptions; try again, or raise its --stores"
        self._quota = Quota(limits.stores, refusal)

    async def serve(self, store: AsyncStore, query: Query, request: Request, send: Send) -> None:
        """Send a subscription until it fails or either side ends it. Raises only before the response has begun."""
        base64 = query.flag("base64")
        subscription = store.subscribe(
            after=request.headers.get("last-event-id") or query.after(),
            types=query.types(),
            prefix=query.text("prefix", ""),
            ordered=query.flag("ordered", default=True),
            skip_expired=query.flag("skip_expired"),
        )
        with self._quota.share() as take:
            take(1)
            # A subscription begins without asking a node. So read from an arbitrary stream first: a missing permission
            # or context then fails while an HTTP error status can still be sent.
            await anext(store.read(PATH, limit=1, reverse=True, consistency="any"), None)
            async with subscription:
                await send({"type": "http.response.start", "status": 200, "headers": HEADERS})
                await _until_first_ends(
                    asyncio.create_task(self._send_pages(subscription, send, base64=base64)),
                    asyncio.create_task(_disconnected(request.receive)),
                    asyncio.create_task(self._stopping.wait()),
                )
        await send({"type": "http.response.body"})

    async def _send_pages(self, subscription: AsyncSubscription, send: Send, *, base64: bool) -> None:
        events: list[bytes] = []
        try:
            while True:
                checkpoint, caught_up = subscription.checkpoint, subscription.caught_up
                page = page_json(events, checkpoint=checkpoint, caught_up=caught_up)
                await _send_message(send, b"id: %b\ndata: %b\n\n" % (checkpoint.encode(), page))
                events = await self._next_page(subscription, base64=base64, caught_up=caught_up)
        except Exception as error:  # noqa: BLE001 - The status is sent, so any error must become a message.
            await _send_message(send, b"event: problem\ndata: %b\n\n" % problem_of(error).document)

    async def _next_page(self, subscription: AsyncSubscription, *, base64: bool, caught_up: bool) -> list[bytes]:
        """Wait for events and return those at hand. Return none if a heartbeat is due, or on catching up."""
        heartbeat_s = time.monotonic() + self._limits.heartbeat_s
        wait_s = self._limits.heartbeat_s if caught_up else CATCH_UP_POLL_S
        while not (first := await subscription.poll(1, wait_s)):
            left_s = heartbeat_s - time.monotonic()
            if caught_up or subscription.caught_up or left_s <= 0:
                return []
            wait_s = min(2 * wait_s, left_s)
        events = [event_json(first[0], base64=base64)]
        size = len(events[0])
        # Add the events that are already buffered: a timeout of 0 interrupts only a call that has to wait.
        # An error can be ignored here, because the next poll raises it again.
        with suppress(TimeoutError, RewindError):
            async with asyncio.timeout(0):
                while size < self._limits.message_bytes:
                    events.append(text := event_json(await anext(subscription), base64=base64))
                    size += len(text)
        return events


async def _send_message(send: Send, message: bytes) -> None:
    await send({"type": "http.response.body", "body": message, "more_body": True})


async def _disconnected(receive: Receive) -> None:
    while (await receive())["type"] != "http.disconnect":
        pass


async def _until_first_ends(*tasks: asyncio.Task[object]) -> None:
    try:
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)
