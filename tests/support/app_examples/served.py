"""A Starlette application whose lifespan ends by cancelling an anyio task group.

It prints each append that it has submitted, and each event that it has acknowledged.
"""

import asyncio
import sys
from contextlib import asynccontextmanager
from datetime import UTC, datetime
from uuid import uuid4

import anyio
from starlette.applications import Starlette
from starlette.responses import JSONResponse
from starlette.routing import Route

import rewind
from app_examples.domain import CODEC, LOG, WAIT_S, Added, add, evolve, record, ring
from rewind.app import AsyncCommands, AsyncProjection, AsyncReactor, AsyncTimers, Timer, sqlite

IN_FLIGHT = 20


async def submit_for_ever():
    async with rewind.connect_async() as store:
        while True:
            for _ in range(IN_FLIGHT):
                future = await store.submit(stream := f"note-{uuid4()}", CODEC.encode(Added(1)))
                sys.stdout.write(f"submitted {stream}\n")
            await asyncio.shield(future)


async def acknowledge_for_ever(store):
    async with store.group("notes", prefix="note-", ack_interval=2) as group:
        async for delivery in group:
            if delivery.ack():
                sys.stdout.write(f"acknowledged {delivery.event.stream}\n")
                has_acknowledged.set()


@asynccontextmanager
async def lifespan(_):
    async with rewind.connect_async() as store, anyio.create_task_group() as tasks:
        commands = AsyncCommands(store, CODEC, list, evolve)
        tasks.start_soon(submit_for_ever)
        tasks.start_soon(acknowledge_for_ever, store)
        tasks.start_soon(AsyncTimers(commands, {"t": ring}, "timers.db", prefix="order-").run)
        tasks.start_soon(AsyncProjection(store, "log", CODEC, sqlite("view.db", LOG), record, prefix="order-").run)
        async with AsyncReactor(commands, "copies", CODEC, copy, prefix="order-", after=None):
            await has_acknowledged.wait()
            yield {"commands": commands}
            tasks.cancel_scope.cancel()
    sys.stdout.flush()  # uvicorn ends by raising the signal again.


def copy(_, event):
    return {f"copy-{event.stream}": add(1)}


async def order(request):
    stream = f"order-{uuid4()}"
    await request.state.commands.execute(stream, lambda _: [Added(1), Timer("t", datetime.now(UTC))], timeout=WAIT_S)
    return JSONResponse(stream)


has_acknowledged = asyncio.Event()
app = Starlette(routes=[Route("/orders", order, methods=["POST"])], lifespan=lifespan)
