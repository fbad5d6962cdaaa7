"""Checkpoints in an SQLite file: its connections, and the purge of its write-ahead log."""

import sqlite3
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from os import getpid
from typing import Any

from rewind.app.base.runtimes import Runtime, now_s
from rewind.app.projections.checkpoints.base import (
    LOCK_WAIT_S,
    Clear,
    Update,
)
from rewind.app.projections.checkpoints.sql import CREATE, SqlCheckpoint
from rewind.app.projections.databases import SqliteFile
from rewind_cluster.util.interruptible import reentrant_lock

TRUNCATE_RETRY_S = 1.0  # While a long reader keeps the WAL, attempts to truncate it take a tenth of the time.


class SqliteCheckpoint(SqlCheckpoint):
    """A row in an `SqliteFile`. With asyncio, it waits for locks and for the disk in threads.

    Within `kept_open`, a transaction that writes leaves its connection to the next, because a new connection parses the
    whole schema and each statement again. Reads do not use it: a handler's open cursor would show them the past.
    """

    _begin: SqliteFile
    _dialect = "sqlite"

    def __init__(self, runtime: Runtime, begin: SqliteFile, name: str, selection: str) -> None:
        super().__init__(runtime, begin, name, selection)
        self._deletions = 1  # An earlier process may have been killed between a commit and its purge.
        self._purged = 0
        self._retry_s = 0.0
        self._purging = reentrant_lock()
        self._series: set[object] = set()  # the open blocks of `kept_open`
        self._spares: dict[tuple[int, int], sqlite3.Connection] = {}  # by `SqliteFile.identity`

    @asynccontextmanager
    async def update(self) -> AsyncIterator[Update]:
        """Begin a transaction that has locked the checkpoint."""
        async with super().update() as update:
            yield update
            self._deletions += update.has_tombstone
        await self.purge()

    async def reset(self, clear: Clear) -> None:
        """Empty the read model and go back to the start, atomically."""
        await super().reset(clear)
        self._deletions += 1
        await self.purge()

    @property
    def needs_purge(self) -> bool:
        """Whether the WAL may hold deleted data, and it is time for an attempt."""
        return self._purged < self._deletions and now_s() >= self._retry_s

    async def purge(self) -> None:
        """Truncate the WAL, if it may hold deleted data."""
        if self.needs_purge:
            await self._runtime.offload(self._truncate_wal)

    def _truncate_wal(self) -> None:
        with self._purging:
            deletions = self._deletions
            if self._begin.truncate_wal():
                self._purged = deletions
            else:
                self._retry_s = now_s() + TRUNCATE_RETRY_S

    @asynccontextmanager
    async def kept_open(self) -> AsyncIterator[None]:
        """Hold an idle connection, because closing the last connection to a file costs two fsyncs."""
        async with self._transaction(is_read=True):
            self._series.add(key := object())
            try:
                yield
            finally:
                self._series.remove(key)
                for identity in list(self._spares):
                    if identity[0] == getpid() and (spare := self._spares.pop(identity, None)):
                        spare.close()

    @asynccontextmanager
    async def _transaction(self, wait_s: float = LOCK_WAIT_S, *, is_read: bool = False) -> AsyncIterator[Any]:  # noqa: ARG002
        identity = self._begin.identity() if self._series and not is_read else None
        # A cancelled `offload` returns nothing, although it has connected.
        opened = [spare] if identity and (spare := self._spares.pop(identity, None)) else []
        try:
            if not opened:
                await self._runtime.offload(lambda: opened.append(self._begin.connect()))
            yield (connection := opened[0])
            await self._runtime.offload(connection.commit)
            connection.row_factory, connection.text_factory = None, str  # A handler may have set them.
            if identity and self._series and self._spares.setdefault(identity, connection) is connection:
                opened.clear()
        finally:
            for connection in opened:
                connection.rollback()  # `close` would leave the lock to a cursor that a traceback still refers to.
                await self._runtime.offload(connection.close)

    async def _send(self, tx: Any, statement: str, values: Mapping[str, str], *, has_rows: bool) -> list[Any]:
        takes_lock = statement == CREATE or not (has_rows or tx.in_transaction)
        return await self._runtime.offload(lambda: list(tx.execute(statement, values)), takes_lock=takes_lock)
