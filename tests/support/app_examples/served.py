"""A Starlette application whose lifespan ends by cancelling an anyio task group, and a way to run such under uvicorn.

It prints each append that it has submitted, and each event that it has acknowledged.
"""

import asyncio
import http.client
import json
import os
import re
import signal
import subprocess
import sys
from contextlib import asynccontextmanager, closing
from datetime import UTC, datetime
from uuid import uuid4

import anyio
from fork_server import python_with
from starlette.applications import Starlette
from starlette.responses import JSONResponse
from starlette.routing import Route

import rewind
from app_examples.domain import CODEC, LOG, WAIT_S, Added, add, evolve, record, ring, until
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


class Server:
    """A process of uvicorn with the application `target` from `source`. It works in `folder`, and logs there."""

    def __init__(self, target, source, folder, url):
        self._output, self._log = (folder / f"{uuid4()}.{kind}" for kind in ("out", "log"))
        command = [*python_with("rewind"), "-m", "uvicorn", target, "--app-dir", source, "--port=0", "--no-access-log"]
        environment = os.environ | {"REWIND_SERVERS": url}
        with self._output.open("w") as output, self._log.open("w") as log:
            self._process = subprocess.Popen(command, cwd=folder, env=environment, stdout=output, stderr=log)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self._process.kill()
        self._process.wait()

    def wait_for_start(self):
        until(lambda: "running on" in self._log.read_text() or self._process.poll() is not None)
        found = re.search(r"running on \S+:(\d+)", log := self._log.read_text())
        assert found, log
        self._port = int(found[1])
        return self

    def ask(self, method, path, key=""):
        with closing(http.client.HTTPConnection("127.0.0.1", self._port, timeout=WAIT_S)) as connection:
            connection.request(method, path, headers={"Idempotency-Key": key})
            response = connection.getresponse()
            body = response.read()
            return response.status, json.loads(body) if response.status != 500 else body

    def stop(self):
        """Send SIGTERM, check that it ends in order, and return what it has printed."""
        self._process.terminate()
        code, log = self._process.wait(WAIT_S), self._log.read_text()
        assert code in (0, -signal.SIGTERM), log
        assert "shutdown complete" in log
        assert "Traceback" not in log, log
        return self._output.read_text()
