"""Shared connections: a `begin` may give all callers the same connection, as SQLAlchemy's `StaticPool` does.

The end of one transaction would then end another, so the transactions of all projections take turns on it.
"""

import asyncio
import threading
from contextlib import ExitStack

from rewind.app.base.runtimes import Asyncio, Runtime, now_s
from rewind.app.projections.checkpoints.base import pause_for_lock
from rewind.app.projections.checkpoints.drivers import single_connection_pool
from rewind.app.projections.databases import BUSY_PAUSE_S

_owners: dict[int, object] = {}  # the thread or task that uses a connection, by the connection's `id`


def caller_in(runtime: Runtime) -> object:
    """Return the running task or thread."""
    return asyncio.current_task() if isinstance(runtime, Asyncio) else threading.current_thread()


class Turns:
    """The turns of one `begin`. Each lasts until its `ExitStack` is closed."""

    def __init__(self, runtime: Runtime, begin: object) -> None:
        self._runtime = runtime
        self.pool = single_connection_pool(getattr(begin, "__self__", None))  # If set, it stands for the connection.
        self._first: object = None
        self._is_shared: bool | None = None  # whether all connections so far were the first; None before the second

    async def before_begin(self, turn: ExitStack, wait_s: float) -> None:
        """Wait for the connection if it is known to be shared, because even a `BEGIN` may disturb its user."""
        end_s = now_s() + wait_s
        while (self.pool or self._is_shared) and not self._take(self.pool or self._first, turn):
            await pause_for_lock(self._runtime, end_s)

    async def after_begin(self, tx: object, turn: ExitStack) -> None:
        """Wait for the connection that `begin` has returned.

        The wait has no limit, and delays a cancellation, because leaving `begin` would roll back the transaction of the
        connection's current user.
        """
        self.pool = single_connection_pool(tx)
        connection = self.pool or tx
        if self._first is None:
            self._first = connection
        elif self._is_shared is not False:
            # A pool of psycopg returns the same connection again, but only while it is free.
            self._is_shared = connection is self._first and not getattr(connection, "_pool", None)
        cancellation = None
        while not self._take(connection, turn):
            try:
                await self._runtime.sleep(BUSY_PAUSE_S)
            except asyncio.CancelledError as error:
                cancellation = error
        if cancellation:
            raise cancellation

    def _take(self, connection: object, turn: ExitStack) -> bool:
        caller = caller_in(self._runtime)
        if _owners.get(id(connection)) is caller:
            return True
        if _owners.setdefault(id(connection), caller) is not caller:
            return False
        # The callback refers to the connection, which keeps the connection's `id` from being reused.
        turn.callback(lambda: _owners.pop(id(connection)))
        return True
