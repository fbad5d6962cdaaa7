"""What a context holds already, for an import that meets it again.

Whoever imports a file twice, or goes on with an import, asks for the events in about the order in which they stand. So
they are read once, in their own order, which is a hundred times as fast as stream by stream, and those that were not
asked for yet are kept. Where the two orders differ too much for that, streams are read one by one.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from typing import TypeVar

from rewind.aio.store import AsyncStore
from rewind.errors import DeadlineExceeded
from rewind.events import Event

KEPT_EVENTS_MAX = 65_536  # sixteen partitions, whose chunks of 4,096 events come in turn
KEPT_BYTES_MAX = 32 * 1024 * 1024  # of their data

StreamVersion = tuple[str, int]  # a stream and a version

T = TypeVar("T")


class StoredEvents:
    """The events of one store's context. `check_patience` is called with each timeout, and may raise it."""

    def __init__(self, store: AsyncStore, timeout_s: float, check_patience: Callable[[DeadlineExceeded], None]) -> None:
        self._store = store
        self._timeout_s = timeout_s
        self._check_patience = check_patience
        self._context: AsyncIterator[Event] | None = None  # most imports meet nothing
        self._reading = asyncio.Lock()
        self._kept: dict[StreamVersion, Event] = {}
        self._kept_bytes = 0
        self._goes_on = True

    async def find(self, places: Sequence[StreamVersion]) -> dict[StreamVersion, Event]:
        """Return the events at these places. The versions of a stream stand together, ascending."""
        async with self._reading:
            found = {place: event for place in places if (event := await self._next(place)) is not None}
        missing: dict[str, list[int]] = {}
        for stream, version in places:
            if (stream, version) not in found:
                missing.setdefault(stream, []).append(version)
        for events in await asyncio.gather(*(self._of_stream(*each) for each in missing.items())):
            found.update(((event.stream, event.version), event) for event in events)
        return found

    async def _next(self, place: StreamVersion) -> Event | None:
        """Read on to an event. Return None if it is not found before too many others are kept."""
        if self._context is None:
            self._context = self._store.read_all(timeout=self._timeout_s)
        context = self._context
        while place not in self._kept and self._goes_on:
            event = await self._patiently(lambda: anext(context, None))
            if event is not None:
                self._kept[event.stream, event.version] = event
                self._kept_bytes += len(event.data)
            self._goes_on = (
                event is not None and len(self._kept) < KEPT_EVENTS_MAX and self._kept_bytes < KEPT_BYTES_MAX
            )
        found = self._kept.pop(place, None)
        if found is not None:
            self._kept_bytes -= len(found.data)
        return found

    async def _of_stream(self, stream: str, versions: Sequence[int]) -> list[Event]:
        after, limit = versions[0] - 1, versions[-1] - versions[0] + 1

        async def read() -> list[Event]:
            reader = self._store.read(stream, after=after, limit=limit, timeout=self._timeout_s)
            return [event async for event in reader]

        return await self._patiently(read)

    async def _patiently(self, ask: Callable[[], Awaitable[T]]) -> T:
        while True:
            try:
                return await ask()
            except DeadlineExceeded as error:
                self._check_patience(error)
