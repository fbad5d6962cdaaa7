"""Appends and reads through redis-py. Appends that queue up while a pipeline is in flight form the next one."""

import asyncio
from asyncio import Future
from collections import deque
from collections.abc import Mapping, Sequence
from typing import Any, Self
from zlib import crc32

import redis.asyncio

from rewind.bench.fleet import BenchError
from stores.redis_servers import KEY
from stores.system import PARTITIONS, Client

CONNECTIONS = 4  # pipelines in flight: while one waits for fsync and replica, others gather and parse
PIPELINE_EVENTS_MAX = 1000
WAIT_MS = 30_000
PAGE = 10_000

Waiting = tuple[str, Sequence[bytes], "Future[Any]"]


class RedisClient(Client):
    """Connections to the primary."""

    def __init__(self, connections: Sequence[redis.asyncio.Redis]) -> None:
        self._connections = connections
        self._idle = deque(connections)
        self._waiting: deque[Waiting] = deque()
        self._tasks: set[asyncio.Task[None]] = set()

    @classmethod
    async def connect(cls, address: Mapping[str, Any], in_flight: int) -> Self:
        """Connect."""
        connections = [redis.asyncio.Redis(**address) for _ in range(min(in_flight, CONNECTIONS))]
        for each in connections:
            await each.ping()
        return cls(connections)

    async def append(self, stream: str, events: Sequence[bytes]) -> Future[Any]:
        """Queue the events for the next free connection."""
        future: Future[Any] = asyncio.get_running_loop().create_future()
        self._waiting.append((stream, events, future))
        if self._idle:
            # At the end of this loop iteration, so that all its appends are sent together.
            asyncio.get_running_loop().call_soon(self._send)
        return future

    def _send(self) -> None:
        if self._idle and self._waiting:
            task = asyncio.create_task(self._send_all(self._idle.popleft()))
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)

    async def _send_all(self, connection: redis.asyncio.Redis) -> None:
        pipeline = connection.pipeline(transaction=False)
        taken: list[Future[Any]] = []
        events_taken = 0
        while self._waiting and events_taken < PIPELINE_EVENTS_MAX:
            stream, events, future = self._waiting.popleft()
            key = KEY.format(crc32(stream.encode()) % PARTITIONS)
            for data in events:
                pipeline.xadd(key, {"stream": stream, "data": data})
            taken.append(future)
            events_taken += len(events)
        pipeline.execute_command("WAIT", 1, WAIT_MS)
        try:
            replicas = (await pipeline.execute())[-1]
            if replicas < 1:
                raise BenchError(f"no replica had the events within {WAIT_MS} ms")
        except Exception as error:  # noqa: BLE001 - passed to the waiting callers
            for future in taken:
                future.set_exception(error)
        else:
            for future in taken:
                future.set_result(None)
        self._idle.append(connection)
        self._send()

    async def read(self, events: int) -> int:
        """Read all streams page by page, in turn."""
        (connection, *_) = self._connections
        count = 0
        for number in range(PARTITIONS):
            after = "-"
            while count < events:
                page: Any = await connection.xrange(KEY.format(number), min=after, count=min(PAGE, events - count))
                for _, fields in page:
                    count += bool(fields[b"stream"] and fields[b"data"])
                if not page:
                    break
                after = "(" + page[-1][0].decode()
        return count

    async def read_after(self, stream: str, version: int) -> list[int]:
        """Read a key of the stream's own, whose entry IDs are the versions."""
        entries: Any = await self._connections[0].xrange(stream, min=f"0-{version + 1}")
        return [int(entry_id[2:]) for entry_id, fields in entries if fields[b"data"]]

    async def append_after(self, stream: str, version: int, data: bytes) -> int:
        """Add an entry with the next ID, which Redis refuses if it is taken, and wait for a replica."""
        pipeline = self._connections[0].pipeline(transaction=False)
        pipeline.xadd(stream, {"data": data}, id=f"0-{version + 1}")
        pipeline.execute_command("WAIT", 1, WAIT_MS)
        if (await pipeline.execute())[-1] < 1:
            raise BenchError(f"no replica had the event within {WAIT_MS} ms")
        return version + 1

    async def close(self) -> None:
        """Disconnect."""
        for each in self._connections:
            await each.aclose()
