"""Lookup of already stored events, so that a repeated or resumed import can compare them.

Such an import asks for events in roughly their stored order. So the context is read once in that order, which is a
hundred times as fast as stream by stream, and events not yet asked for are buffered. If the two orders differ too much
for the buffer, streams are read one by one.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from functools import partial

from rewind.aio.store import AsyncStore
from rewind.errors import DeadlineExceeded, EventsDeleted
from rewind.events import Event

KEPT_EVENTS_MAX = 65_536  # the buffer holds one chunk of 4,096 events from each of sixteen partitions
KEPT_BYTES_MAX = 32 * 1024 * 1024  # the buffered events' data is limited too

StreamVersion = tuple[str, int]  # a stream and a version


class StoredEvents:
    """The events of one store's context. `check_give_up` is called with each timeout, and may raise it."""

    def __init__(self, store: AsyncStore, timeout_s: float, check_give_up: Callable[[DeadlineExceeded], None]) -> None:
        self._store = store
        self._timeout_s = timeout_s
        self._check_give_up = check_give_up
        self._context: AsyncIterator[Event] | None = None  # opened on first use: most imports compare nothing
        # Several tasks may call `find` at once, but only one at a time can advance the read of the context.
        self._reading = asyncio.Lock()
        self._buffer: dict[StreamVersion, Event] = {}
        self._buffered_bytes = 0
        self._reads_ahead = True  # It turns false for good when the context ends or the buffer is full.

    async def find(self, keys: Sequence[StreamVersion]) -> dict[StreamVersion, Event]:
        """Return the events with these streams and versions, except deleted ones. A stream's versions must ascend."""
        async with self._reading:
            found = {key: event for key in keys if (event := await self._read_ahead_to(key)) is not None}
        missing: dict[str, list[int]] = {}
        for stream, version in keys:
            if (stream, version) not in found:
                missing.setdefault(stream, []).append(version)
        for events in await asyncio.gather(*(self._read_stream(*each) for each in missing.items())):
            found.update(((event.stream, event.version), event) for event in events)
        return found

    async def _read_ahead_to(self, key: StreamVersion) -> Event | None:
        """Read ahead to an event. Return None if the context ends or the buffer fills before it is found."""
        if self._context is None:
            self._context = self._store.read_all(ordered=False, timeout=self._timeout_s, skip_expired=True)
        context = self._context
        while key not in self._buffer and self._reads_ahead:
            event = await self._with_retries(lambda: anext(context, None))
            if event is not None:
                self._buffer[event.stream, event.version] = event
                self._buffered_bytes += len(event.data)
            self._reads_ahead = (
                event is not None and len(self._buffer) < KEPT_EVENTS_MAX and self._buffered_bytes < KEPT_BYTES_MAX
            )
        found = self._buffer.pop(key, None)
        if found is not None:
            self._buffered_bytes -= len(found.data)
        return found

    async def _read_stream(self, stream: str, versions: Sequence[int]) -> list[Event]:
        async def read(after: int | None) -> list[Event]:
            reader = self._store.read(stream, after=after, before=versions[-1] + 1, timeout=self._timeout_s)
            return [event async for event in reader if event.version >= versions[0]]

        after: int | None = versions[0] - 1
        while True:
            try:
                return await self._with_retries(partial(read, after))
            except EventsDeleted:
                after = None

    async def _with_retries[T](self, read: Callable[[], Awaitable[T]]) -> T:
        while True:
            try:
                return await read()
            except DeadlineExceeded as error:
                self._check_give_up(error)
