"""Inserts and reads through asyncpg."""

import asyncio
from asyncio import Future
from collections.abc import Mapping, Sequence
from typing import Any, Self
from uuid import uuid4

import asyncpg

from rewind.bench.command_workload import Streams
from stores.postgresql_servers import CONNECTIONS
from stores.system import Client, tags_of

EVENT_TYPE = "Happened"
INSERT_ONE = "INSERT INTO events (stream, version, type, id, data) VALUES ($1, $2, $3, $4, $5)"
INSERT_MANY = (
    "INSERT INTO events (stream, version, type, id, data) "
    "SELECT $1, version, $2, id, data FROM unnest($3::uuid[], $4::bytea[]) WITH ORDINALITY AS new (id, data, version)"
)
READ = "SELECT position, stream, version, type, id, data FROM events WHERE position > $1 ORDER BY position LIMIT $2"
READ_STREAM = "SELECT version, type, id, data FROM events WHERE stream = $1 AND version > $2 ORDER BY version"
READ_TAGGED = (
    "SELECT position, tags, type, id, data FROM tagged_events WHERE position = "
    "ANY(ARRAY(SELECT position FROM event_tags WHERE tag = ANY($1) AND position > $2)) ORDER BY position"
)
APPEND_TAGGED = "SELECT append_tagged($1, $2, $3, $4, $5)"
PAGE = 10_000


async def _keep_session(_connection: object) -> None:
    """Skip the query with which the pool would reset a connection after every use."""


class PostgresqlClient(Client):
    """A pool of connections to the primary."""

    def __init__(self, pool: asyncpg.Pool[asyncpg.Record]) -> None:
        self._pool = pool

    @classmethod
    async def connect(cls, address: Mapping[str, Any], in_flight: int) -> Self:
        """Connect."""
        count = min(in_flight, CONNECTIONS)
        return cls(await asyncpg.create_pool(**address, min_size=count, max_size=count, reset=_keep_session))

    async def append(self, stream: str, events: Sequence[bytes]) -> Future[Any]:
        """Begin an insert; it waits for a connection that is free."""
        return asyncio.ensure_future(self._append(stream, events))

    async def _append(self, stream: str, events: Sequence[bytes]) -> None:
        if len(events) == 1:
            await self._pool.execute(INSERT_ONE, stream, 1, EVENT_TYPE, uuid4(), events[0])
        else:
            await self._pool.execute(INSERT_MANY, stream, EVENT_TYPE, [uuid4() for _ in events], list(events))

    async def read(self, events: int) -> int:
        """Read page by page, in order."""
        count = last = 0
        while count < events:
            rows = await self._pool.fetch(READ, last, min(PAGE, events - count))
            if not rows:
                break
            for row in rows:
                count += bool(row["stream"] and row["version"] and row["data"])
            last = rows[-1]["position"]
        return count

    async def read_after(self, stream: str, version: int) -> list[int]:
        """Select a stream's rows."""
        return [row["version"] for row in await self._pool.fetch(READ_STREAM, stream, version) if row["data"]]

    async def append_after(self, stream: str, version: int, data: bytes) -> int:
        """Insert the next version, which the unique index refuses if it is taken."""
        await self._pool.execute(INSERT_ONE, stream, version + 1, EVENT_TYPE, uuid4(), data)
        return version + 1

    async def by_tags(self) -> Streams:
        """Return reads and appends by tags."""
        return _ByTags(self._pool)

    async def close(self) -> None:
        """Disconnect."""
        await self._pool.close()


class _ByTags:
    def __init__(self, pool: asyncpg.Pool[asyncpg.Record]) -> None:
        self._pool = pool

    async def read_after(self, stream: str, version: int) -> list[int]:
        return [row["position"] for row in await self._pool.fetch(READ_TAGGED, tags_of(stream), version) if row["data"]]

    async def append_after(self, stream: str, version: int, data: bytes) -> int:
        return int(await self._pool.fetchval(APPEND_TAGGED, tags_of(stream), version, EVENT_TYPE, uuid4(), data))
