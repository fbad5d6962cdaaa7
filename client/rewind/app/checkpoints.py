"""Checkpoints of projections, which are locked and moved in the same transaction as their read models.

In SQL, each projection has a row in `rewind_checkpoints`. The empty checkpoint is the start. `applying` is 0 outside a
transaction, so any other committed value proves that a handler has committed a part of a batch.
"""

import inspect
import re
import threading
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager, nullcontext, suppress
from dataclasses import dataclass
from importlib import import_module
from typing import Any
from uuid import uuid4

from rewind.app.databases import BUSY_PAUSE_S, Memory, SqliteFile
from rewind.app.runtimes import Asyncio, Runtime, now_s, resolve
from rewind.errors import InvalidArgument

Clear = Callable[[Any], object] | None

TRUNCATE_RETRY_S = 1.0  # While a long reader keeps the WAL, attempts to truncate it take a tenth of the time.

_CREATE = """CREATE TABLE IF NOT EXISTS rewind_checkpoints (
    name TEXT PRIMARY KEY, checkpoint TEXT NOT NULL, selection TEXT NOT NULL, applying INTEGER NOT NULL)"""
_INSERT = "INSERT INTO rewind_checkpoints VALUES (:name, '', :selection, 0) ON CONFLICT DO NOTHING"
_SELECT = "SELECT checkpoint, selection, applying FROM rewind_checkpoints WHERE name = :name"
_LOCK = "UPDATE rewind_checkpoints SET applying = applying + 1 WHERE name = :name"
_SAVE = (
    "UPDATE rewind_checkpoints SET checkpoint = :checkpoint, selection = :selection, applying = 0 WHERE name = :name"
)
_SAVEPOINT = "SAVEPOINT rewind_batch"
_RELEASE = "RELEASE SAVEPOINT rewind_batch"  # This fails if a handler has ended the transaction.
_NO_SAVEPOINT_SQLSTATE = "3B001"
_DELETE = "DELETE FROM rewind_checkpoints WHERE name = :name"


@dataclass
class Update:
    """An open transaction. The value that `checkpoint` has at its end is stored."""

    tx: Any
    checkpoint: str
    has_tombstone: bool = False


class Checkpoint(ABC):
    """The checkpoint of one projection. `selection` describes its filter, which all runners must share."""

    can_roll_back = True

    def __init__(self, runtime: Runtime, begin: Any, name: str, selection: str) -> None:
        self.name = name
        self._runtime = runtime
        self._begin = begin
        self._selection = selection

    @abstractmethod
    async def read(self) -> str:
        """Return the committed checkpoint."""

    @abstractmethod
    def update(self) -> AbstractAsyncContextManager[Update]:
        """Begin a transaction that has locked the checkpoint."""

    @abstractmethod
    async def reset(self, clear: Clear) -> None:
        """Empty the read model and go back to the start, atomically."""

    async def prepare(self) -> None:  # noqa: B027 - optional
        """Create what `update` needs."""

    async def purge(self) -> None:  # noqa: B027 - optional
        """Remove old copies of the rows that were changed because of a tombstone."""

    def kept_open(self) -> AbstractAsyncContextManager[object]:
        """Return a context for a series of transactions."""
        return nullcontext()

    def _check_selection(self, stored: str) -> None:
        if stored != self._selection:
            raise InvalidArgument(
                f"projection {self.name!r} was built with {stored}, and this one has {self._selection}: "
                "give it a new name and new tables, or rebuild it"
            )


class _RollbackError(Exception):
    pass


class SqlCheckpoint(Checkpoint):
    """A row in a database that is reached through sqlite3, psycopg or SQLAlchemy."""

    _is_probed = False

    async def prepare(self) -> None:
        """Create the table and the row, and refuse a `begin` that does not roll back."""
        try:
            await self._prepare()
        except InvalidArgument:
            raise
        except Exception:  # noqa: BLE001 - PostgreSQL may refuse one of two concurrent creations
            await self._prepare()

    async def _prepare(self) -> None:
        try:
            rows = await self._commit(_SELECT)
        except Exception:  # noqa: BLE001 - each driver has its own error for a missing table
            rows = await self._commit(_CREATE)
        if rows and self._is_probed:
            return
        probe = uuid4().hex
        with suppress(_RollbackError):
            async with self._transaction() as tx:
                await self._execute(tx, _INSERT, name=probe)
                raise _RollbackError
        if await self._commit(_SELECT, name=probe):
            await self._commit(_DELETE, name=probe)
            raise InvalidArgument("the transactions of `begin` do not roll back: turn autocommit off")
        if not rows:
            await self._commit(_INSERT)
            if not await self._commit(_SELECT):
                raise InvalidArgument("the transactions of `begin` do not commit: with SQLAlchemy, give engine.begin")
        self._is_probed = True

    async def read(self) -> str:
        """Return the committed checkpoint."""
        rows = await self._commit(_SELECT)
        return self._checked(rows[0], own_locks=0) if rows else ""

    @asynccontextmanager
    async def update(self) -> AsyncIterator[Update]:
        """Begin a transaction that has locked the checkpoint."""
        try:
            async with self._transaction() as tx:
                await self._execute(tx, _LOCK)
                if not (rows := await self._execute(tx, _SELECT)):
                    raise InvalidArgument(f"the checkpoint of projection {self.name!r} was deleted: rebuild it")
                update = Update(tx, self._checked(rows[0], own_locks=1))
                await self._execute(tx, _SAVEPOINT)
                yield update
                await self._execute(tx, _RELEASE)
                await self._execute(tx, _SAVE, checkpoint=update.checkpoint)
        except Exception as error:
            cause = getattr(error, "orig", error)  # SQLAlchemy wraps the driver's error.
            if "no such savepoint" in str(cause) or getattr(cause, "sqlstate", None) == _NO_SAVEPOINT_SQLSTATE:
                await self._commit(_LOCK)  # A rollback has removed the mark, and a commit may have followed.
            await self.read()  # This raises the real cause if a handler has committed.
            raise

    async def reset(self, clear: Clear) -> None:
        """Empty the read model and go back to the start, atomically."""
        if clear is None:
            raise InvalidArgument("rebuild needs a function that empties the read model's tables")
        await self.prepare()
        async with self._transaction() as tx:
            await self._execute(tx, _LOCK)
            await self._execute(tx, _SAVEPOINT)
            await resolve(clear(tx))
            try:
                await self._execute(tx, _RELEASE)
            except Exception as error:
                text = "the transaction ended in `clear`, which must not commit or call `executescript`: rebuild again"
                raise InvalidArgument(text) from error
            await self._execute(tx, _SAVE, checkpoint="")

    def _checked(self, row: Any, own_locks: int) -> str:
        checkpoint, selection, applying = row.values() if isinstance(row, dict) else row
        if applying != own_locks:
            raise InvalidArgument(
                f"a handler of projection {self.name!r} has committed or rolled back its transaction, so events could "
                "take effect twice: remove that call, and rebuild the projection"
            )
        self._check_selection(selection)
        return str(checkpoint)

    @asynccontextmanager
    async def _transaction(self) -> AsyncIterator[Any]:
        manager = self._begin()
        if inspect.iscoroutine(manager) and isinstance(self._runtime, Asyncio):  # as from psycopg's `connect`
            manager = await manager
        if hasattr(manager, "__aenter__"):
            async with manager as tx:
                yield tx
        elif hasattr(manager, "__enter__"):
            with manager as tx:
                yield tx
        else:
            raise InvalidArgument(f"begin() must return a context manager, not {type(manager).__name__}")

    async def _commit(self, statement: str, **values: str) -> list[Any]:
        async with self._transaction() as tx:
            return await self._execute(tx, statement, **values)

    async def _execute(self, tx: Any, statement: str, **values: str) -> list[Any]:
        result = await self._send(tx, statement, {"name": self.name, "selection": self._selection, **values})
        return list(await resolve(result.fetchall())) if statement == _SELECT else []

    async def _send(self, tx: Any, statement: str, values: dict[str, str]) -> Any:
        packages = {cls.__module__.partition(".")[0] for cls in type(tx).__mro__}
        if "sqlalchemy" in packages:
            statement = import_module("sqlalchemy").text(statement)
        elif "psycopg" in packages:
            statement = re.sub(r":(\w+)", r"%(\1)s", statement)
        return await resolve(tx.execute(statement, values))


class SqliteCheckpoint(SqlCheckpoint):
    """A row in an `SqliteFile`. With asyncio, it waits for locks and for the disk in threads."""

    _begin: SqliteFile

    def __init__(self, runtime: Runtime, begin: SqliteFile, name: str, selection: str) -> None:
        super().__init__(runtime, begin, name, selection)
        self._deletions = 1  # An earlier process may have been killed between a commit and its purge.
        self._purged = 0
        self._retry_s = 0.0
        self._purging = threading.Lock()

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

    async def purge(self) -> None:
        """Truncate the WAL, if it may hold deleted data."""
        if self._purged < self._deletions and now_s() >= self._retry_s:
            await self._runtime.offload(self._truncate_wal)

    def _truncate_wal(self) -> None:
        with self._purging:
            deletions = self._deletions
            if self._begin.truncate_wal():
                self._purged = deletions
            else:
                self._retry_s = now_s() + TRUNCATE_RETRY_S

    def kept_open(self) -> AbstractAsyncContextManager[object]:
        """Hold an idle connection, because closing a file's last one costs two fsyncs."""
        return self._transaction()

    @asynccontextmanager
    async def _transaction(self) -> AsyncIterator[Any]:
        connection = await self._runtime.offload(self._begin.connect)
        try:
            yield connection
            await self._runtime.offload(connection.commit)
        finally:
            connection.rollback()  # `close` would leave the lock to a cursor that a traceback still refers to.
            await self._runtime.offload(connection.close)

    async def _send(self, tx: Any, statement: str, values: dict[str, str]) -> Any:
        takes_lock = statement != _SELECT and not tx.in_transaction
        return await self._runtime.offload(tx.execute, statement, values, takes_lock=takes_lock)


class MemoryCheckpoint(Checkpoint):
    """A checkpoint in a `Memory`."""

    can_roll_back = False

    def __init__(self, runtime: Runtime, begin: Memory[Any], name: str, selection: str) -> None:
        super().__init__(runtime, begin, name, selection)
        self._content = begin._content  # noqa: SLF001 - hidden only from applications

    async def read(self) -> str:
        """Return the checkpoint, without waiting for a batch that is being applied."""
        if self._content.failure:
            raise self._content.failure.with_traceback(None)
        checkpoint, selection = self._content.rows.get(self.name, ("", self._selection))
        self._check_selection(selection)
        return checkpoint

    @asynccontextmanager
    async def update(self) -> AsyncIterator[Update]:
        """Lock the model. An error in the block makes it unreadable."""
        async with self._writing():
            update = Update(self._content.model, await self.read())
            try:
                yield update
            except BaseException as error:
                interrupted = InvalidArgument(f"projection {self.name!r} was interrupted in a batch: rebuild it")
                self._content.failure = error if isinstance(error, Exception) else interrupted
                raise
            self._content.rows[self.name] = update.checkpoint, self._selection

    async def reset(self, clear: Clear) -> None:
        """Replace the model with a new one, and send all its projections back to the start."""
        content = self._content
        async with self._writing():
            if clear:
                await resolve(clear(content.model))
            content.model, content.rows, content.failure = content.factory(), {}, None

    @asynccontextmanager
    async def _writing(self) -> AsyncIterator[None]:
        with self._content.lock:
            while self._content.has_writer:
                await self._runtime.sleep(BUSY_PAUSE_S)
            self._content.has_writer = True
            try:
                yield
            finally:
                self._content.has_writer = False


def checkpoint_in(runtime: Runtime, begin: object, name: str, selection: str) -> Checkpoint:
    """Return a projection's checkpoint in the database of `begin`."""
    if isinstance(begin, Memory):
        return MemoryCheckpoint(runtime, begin, name, selection)
    if isinstance(begin, SqliteFile):
        return SqliteCheckpoint(runtime, begin, name, selection)
    if not callable(begin) or hasattr(begin, "__enter__"):
        raise InvalidArgument("begin must be a function that opens a transaction, such as sqlite(path) or engine.begin")
    return SqlCheckpoint(runtime, begin, name, selection)
