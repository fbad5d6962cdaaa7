"""The connections of one client process, and the choice of a connection for each operation."""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Generic, TypeVar

Connection = TypeVar("Connection")


class ConnectionPool(Generic[Connection]):
    """Spreads a process's `in_flight` operations evenly over its connections. The driver never starts more."""

    def __init__(self, connections: Sequence[Connection], in_flight: int) -> None:
        self._free = deque(connections[slot % len(connections)] for slot in range(in_flight))

    async def start(self, operation: Callable[[Connection], Awaitable[asyncio.Future[Any]]]) -> asyncio.Future[Any]:
        """Start an operation on a connection with a free slot, and return the future of its result."""
        connection = self._free.popleft()
        future = await operation(connection)
        future.add_done_callback(lambda _: self._free.append(connection))
        return future
