"""Appends and reads through UmaDB's Python client, whose calls block: so they are made in threads."""

import asyncio
from asyncio import Future
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Self

import umadb

from rewind.bench.command_workload import Streams
from stores.system import Client, tags_of
from stores.umadb_servers import THREADS_MAX

EVENT_TYPE = "Happened"


def _query(*tags: str) -> umadb.Query:
    return umadb.Query([umadb.QueryItem(tags=[tag]) for tag in tags])


class UmadbClient(Client):
    """A client of the server."""

    def __init__(self, url: str, threads: int) -> None:
        self._client = umadb.Client(url)
        self._threads = ThreadPoolExecutor(threads, "umadb")

    @classmethod
    async def connect(cls, address: Mapping[str, Any], in_flight: int) -> Self:
        """Connect."""
        return cls(str(address["url"]), min(in_flight, THREADS_MAX))

    async def append(self, stream: str, events: Sequence[bytes]) -> Future[Any]:
        """Append in a thread."""
        return asyncio.get_running_loop().run_in_executor(self._threads, self._append, stream, events)

    def _append(self, stream: str, events: Sequence[bytes]) -> int:
        none_yet = umadb.AppendCondition(_query(stream))
        return self._client.append([umadb.Event(EVENT_TYPE, data, [stream]) for data in events], none_yet)

    async def read(self, events: int) -> int:
        """Read everything, batch by batch as it arrives."""
        count = 0
        response = self._client.read(limit=events)
        while batch := response.next_batch():
            for found in batch:
                event = found.event
                count += bool(event.tags and event.data and found.position)
        return count

    async def read_after(self, stream: str, version: int) -> list[int]:
        """Read the events with the stream's tag. Positions serve as versions."""

        def read() -> list[int]:
            return [found.position for found in self._client.read(_query(stream), version + 1) if found.event.data]

        return await asyncio.get_running_loop().run_in_executor(self._threads, read)

    async def append_after(self, stream: str, version: int, data: bytes) -> int:
        """Append on condition that no later event has the stream's tag."""
        events, condition = [umadb.Event(EVENT_TYPE, data, [stream])], umadb.AppendCondition(_query(stream), version)
        return await asyncio.get_running_loop().run_in_executor(self._threads, self._client.append, events, condition)

    async def by_tags(self) -> Streams:
        """Return reads and appends by tags."""
        return _ByTags(self._client, self._threads)

    async def close(self) -> None:
        """Disconnect."""
        self._threads.shutdown()
        self._client.close()


class _ByTags:
    def __init__(self, client: umadb.Client, threads: ThreadPoolExecutor) -> None:
        self._client = client
        self._threads = threads
        self._heads: dict[str, int | None] = {}

    async def read_after(self, stream: str, version: int) -> list[int]:
        def read() -> list[int]:
            response = self._client.read(_query(*tags_of(stream)), version + 1)
            positions = [found.position for found in response if found.event.data]
            self._heads[stream] = response.head()
            return positions

        return await asyncio.get_running_loop().run_in_executor(self._threads, read)

    async def append_after(self, stream: str, version: int, data: bytes) -> int:
        events = [umadb.Event(EVENT_TYPE, data, tags_of(stream))]
        condition = umadb.AppendCondition(_query(*tags_of(stream)), self._heads.pop(stream, version))
        return await asyncio.get_running_loop().run_in_executor(self._threads, self._client.append, events, condition)
