"""Appends and reads through Rewind's own clients: asyncio for appends, blocking for reads of whole contexts."""

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, Self

from rewind import NO_STREAM, AsyncStore, NewEvent, Store, connect, connect_async
from rewind.bench.command_workload import RewindStreams
from stores.system import Client

if TYPE_CHECKING:
    from asyncio import Future

TIMEOUT_S = 30.0
EVENT_TYPE = "Happened"


class RewindClient(RewindStreams, Client):
    """A client of a cluster."""

    def __init__(self, servers: str, store: AsyncStore) -> None:
        self._servers = servers
        self._reader: Store | None = None
        super().__init__(store)

    @classmethod
    async def connect(cls, address: Mapping[str, Any], in_flight: int) -> Self:  # noqa: ARG003 - it has its own limits
        """Connect."""
        servers = str(address["servers"])
        return cls(servers, await connect_async(servers, timeout=TIMEOUT_S))

    async def append(self, stream: str, events: Sequence[bytes]) -> "Future[Any]":
        """Begin an append."""
        return await self._store.submit(stream, [NewEvent(EVENT_TYPE, data) for data in events], NO_STREAM)

    async def read(self, events: int) -> int:
        """Read the context."""
        count = 0
        if self._reader is None:
            self._reader = connect(self._servers, timeout=TIMEOUT_S)
        for event in self._reader.read_all(limit=events):
            count += bool(event.stream and event.version and event.data)
        return count

    async def close(self) -> None:
        """Disconnect."""
        if self._reader is not None:
            self._reader.close()
        await self._store.close()
