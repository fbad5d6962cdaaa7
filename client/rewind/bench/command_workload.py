"""The workload `command`: read a stream's history, then append one with the expected version.

Streams are filled one event at a time before the run, as an application would fill them. A command reads only as many
of the newest events as were filled in, so its cost is the same however long a run is. No two commands use a stream at
once, so there are no conflicts.
"""

import asyncio
import os
from collections import deque
from collections.abc import Sequence
from itertools import cycle, islice
from typing import Protocol

from rewind.aio.store import AsyncStore
from rewind.bench.driver import ConnectionPool, Driver, Operation, RunStats
from rewind.bench.tasks import FillTask, Pace
from rewind.bench.timeline import Recorder
from rewind.events import NewEvent

COMMAND = "command"
EVENT_TYPE = "Happened"
FILL_IN_FLIGHT = 4  # With many more, appends would share log entries.


class Streams(Protocol):
    """A connection to Rewind or to a store that it is compared with.

    Versions rise within a stream and may have gaps. An empty stream has version 0.
    """

    async def read_after(self, stream: str, version: int) -> list[int]:
        """Read a stream's events above a version, and return their versions."""

    async def append_after(self, stream: str, version: int, data: bytes) -> int:
        """Append an event if the stream is at this version, and return the new version."""


class RewindStreams:
    """`Streams` through Rewind's asyncio client, with linearizable reads."""

    def __init__(self, store: AsyncStore) -> None:
        self._store = store

    async def read_after(self, stream: str, version: int) -> list[int]:
        """Read a stream's events above a version, and return their versions."""
        events = [(event.version, event.data) async for event in self._store.read(stream, after=version)]
        return [version for version, _ in events]

    async def append_after(self, stream: str, version: int, data: bytes) -> int:
        """Append an event if the stream is at this version, and return the new version."""
        return (await self._store.append(stream, NewEvent(EVENT_TYPE, data), version)).version


class Commands:
    """The streams of one client process, and the commands on them."""

    def __init__(self, connections: Sequence[Streams]) -> None:
        self._connections = connections
        self._data = b""
        self._idle: deque[tuple[str, int]] = deque()  # Each stream, with the version before the events to read.
        self._history = 0

    async def fill(self, task: FillTask) -> None:
        """Create the streams, in place of earlier ones."""
        events, self._history = task.events, task.history
        self._idle.clear()
        self._data = os.urandom(events.event_bytes)
        numbers = iter(range(events.streams))

        async def fill_some(connection: Streams) -> None:
            for number in numbers:
                stream, version = f"{events.prefix}-{number}", 0
                for _ in range(task.history):
                    version = await connection.append_after(stream, version, self._data)
                self._idle.append((stream, 0))

        # The tasks share the iterator `numbers`, so each stream is filled by one of them.
        await asyncio.gather(*map(fill_some, islice(cycle(self._connections), FILL_IN_FLIGHT)))

    async def run(self, pace: Pace, recorder: Recorder | None = None) -> RunStats:
        """Run commands on the streams in turn."""
        pool = ConnectionPool(self._connections, pace.in_flight)

        async def start(connection: Streams) -> asyncio.Future[str]:
            return asyncio.ensure_future(self._command(connection, *self._idle.popleft()))

        def operation(_: int) -> Operation:
            return COMMAND, 1, pool.start(start)

        return await Driver(pace, recorder).run(operation)

    async def _command(self, connection: Streams, stream: str, after: int) -> str:
        try:
            versions: list[int] = []
            while len(versions) < self._history:  # Other stores may answer from a replica that lags.
                versions = await connection.read_after(stream, after)
            await connection.append_after(stream, versions[-1], self._data)
            # The stream has one more event now, so the next command skips the oldest of those just read.
            after = versions[-self._history]
        finally:
            self._idle.append((stream, after))
        return stream
