"""The readers of the asyncio client: the async versions of `rewind.blocking.readers`.

A reader sends the requests that its `read` or `listing` asks for, and passes the replies back. That object from
`rewind.core` does no I/O, and keeps the position.

An error or a cancellation does not end a reader: the next call continues where it was.

`old` has the caller's tokens from before a restore or recovery of the cluster. If there are any, a reader fetches
nothing until its first call has verified them.
"""

from collections import deque
from collections.abc import AsyncIterator, Iterator
from typing import TYPE_CHECKING

from rewind.calls.old_tokens import OldTokens
from rewind.calls.steps import run_steps_async
from rewind.core.copies.read import LeasedRead, StreamPage
from rewind.core.order.read import OrderedRead
from rewind.core.reading.reads import ContextRead, StreamList, StreamRead
from rewind.engine.clock import now_ns
from rewind.engine.interrupts import GuardedReader
from rewind.engine.loop import LoopEngine
from rewind.events import Event
from rewind.queries import Condition

if TYPE_CHECKING:
    from rewind.engine.replies import AsyncReply


class AsyncEventReader(GuardedReader, AsyncIterator[Event]):
    """An async iterator over events. It prefetches the next chunk while one is consumed."""

    def __init__(self, engine: LoopEngine, read: StreamRead, old: OldTokens | None) -> None:
        self._old = old
        self._engine = engine
        self._read = read
        self._page = StreamPage(read)
        self._next: AsyncReply | None = None
        if old is None or not old.needs_verification:
            self._prefetch()

    @property
    def token(self) -> str:
        """A token for `at_least`: a read with it sees all that this one has seen."""
        if self._old is not None:
            self._old.check_verified()
        return self._read.token

    def _prefetch(self) -> None:
        request = self._read.next_request()
        self._next = None if request is None else self._engine.prefetch(request)

    @property
    def _has_ended(self) -> bool:
        """Whether it is known without a request that no event follows."""
        return self._read.has_ended and not self._page.events

    def _at_hand(self) -> Iterator[Event]:
        """Yield the next events as far as they need no request. The gateway saves a coroutine for each with this."""
        page = self._page
        while page.events and now_ns() < page.until_ns:
            yield page.events.popleft()

    async def __anext__(self) -> Event:  # noqa: C901 - A second coroutine would slow every read.
        page, called_ns = self._page, now_ns()
        if self._interrupt:
            raise self._refusal()
        try:
            if page.events:
                if called_ns < page.until_ns:
                    return page.events.popleft()
                page.put_back()
                self._next = None
            while not page.events:
                if self._old is not None and self._old.needs_verification:
                    await run_steps_async(self._old.verify(), self._engine)
                if self._next is None and not self._read.has_ended:
                    self._prefetch()
                if (reply := self._next) is None:
                    raise StopAsyncIteration
                self._engine.check_loop()
                try:
                    await reply.result()
                    page.accept(reply.request, called_ns, now_ns())
                finally:
                    if reply.done:  # otherwise the caller was cancelled, and its next call gets this chunk
                        self._next = None
                if not self._read.has_ended:
                    self._prefetch()
            return page.events.popleft()
        except BaseException as error:
            self._failed(error)
            raise


class AsyncContextReader(GuardedReader, AsyncIterator[Event]):
    """An async iterator over a context's events. It prefetches a few chunks while one is consumed."""

    def __init__(self, engine: LoopEngine, read: ContextRead | OrderedRead, old: OldTokens) -> None:
        self._old = old
        self._engine = engine
        self._read = read
        self._leased = LeasedRead(read, now_ns)
        self._replies: deque[tuple[int, AsyncReply]] = deque()
        if not old.needs_verification:
            self._prefetch()

    @property
    def checkpoint(self) -> str:
        """The checkpoint after the event just yielded, as plain text; in reverse, that of the newest event."""
        self._old.check_verified()
        if self._interrupt:
            raise self._refusal()
        return self._leased.checkpoint

    @property
    def condition(self) -> Condition:
        """The condition for an append that was decided on these events: that no further event has matched since.

        Raises `InvalidArgument` until the iteration has ended.
        """
        return self._leased.condition

    def _prefetch(self) -> None:
        while (next_request := self._read.next_request()) is not None:
            partition, request = next_request
            try:
                self._replies.append((partition, self._engine.prefetch(request)))
            except BaseException:
                self._read.put_back(partition)  # The next call requests this chunk again.
                raise

    def _at_hand(self) -> Iterator[Event]:
        """Return some of the next events that need no request. The gateway saves a coroutine for each with this."""
        return self._leased.at_hand

    async def __anext__(self) -> Event:
        if self._interrupt:
            raise self._refusal()
        try:
            if (event := next(self._leased.at_hand, None)) is not None:
                return event
            while (event := self._leased.pop()) is None:
                if (request := self._leased.reread_request()) is not None:
                    await self._engine.start(request)
                    self._leased.accept_reread(request)
                    continue
                if self._leased.replace_skipped():
                    continue
                if self._old.needs_verification:
                    await run_steps_async(self._old.verify(), self._engine)
                self._prefetch()
                if not self._replies or self._read.full:  # `full` means that the read's `limit` is reached.
                    self._leased.has_ended = True
                    raise StopAsyncIteration
                self._engine.check_loop()
                await self._accept_next()
                self._prefetch()
        except BaseException as error:
            self._failed(error)
            raise
        return event

    async def _accept_next(self) -> None:
        partition, reply = self._replies[0]
        try:
            await reply.result()
            self._leased.accept(partition, reply.request)
        except BaseException:
            if reply.done:  # otherwise the caller was cancelled, and the chunk is still in flight
                self._replies.popleft()
                self._read.put_back(partition)
            raise
        self._replies.popleft()


class AsyncNameReader(GuardedReader, AsyncIterator[str]):
    """An async iterator over the names of streams."""

    def __init__(self, engine: LoopEngine, listing: StreamList) -> None:
        self._engine = engine
        self._listing = listing
        self._names: deque[str] = deque()

    async def __anext__(self) -> str:
        if self._interrupt:
            raise self._refusal()
        try:
            while not self._names:
                chunks = await self._engine.execute_all(dict(self._listing.requests()))
                for partition, chunk in chunks.items():
                    self._listing.accept(partition, chunk)
                self._names.extend(self._listing.pop())
                if not self._names and not chunks:
                    raise StopAsyncIteration
            return self._names.popleft()
        except BaseException as error:
            self._failed(error)
            raise
