"""The readers of the blocking client: iterators that prefetch the next chunk while one is consumed.

A reader sends the requests that its `read` or `listing` asks for, and passes the replies back. That object from
`rewind.core` does no I/O, and keeps the position.

An error does not end a reader. The next call repeats the failed request and continues, so a failed read never looks
complete. For interrupts, see `rewind.engine.interrupts`.
"""

from collections import deque
from collections.abc import Iterable, Iterator
from itertools import chain
from typing import TYPE_CHECKING

from rewind.core.copies.read import LeasedRead, StreamPage
from rewind.core.order.read import OrderedRead
from rewind.core.reading.reads import ContextRead, StreamList, StreamRead
from rewind.engine.clock import now_ns
from rewind.engine.interrupts import GuardedReader
from rewind.engine.thread import Engine
from rewind.events import Event
from rewind.queries import Condition

if TYPE_CHECKING:
    from rewind.engine.replies import Reply


class EventReader(GuardedReader, Iterator[Event]):
    """An iterator over events. It prefetches the next chunk while one is consumed."""

    def __init__(self, engine: Engine, read: StreamRead) -> None:
        self._engine = engine
        self._read = read
        self._page = StreamPage(read)
        self._next: Reply | None = None
        self._prefetch()

    @property
    def token(self) -> str:
        """A token for `at_least`: a read with it sees all that this one has seen."""
        return self._read.token

    def _prefetch(self) -> None:
        request = self._read.next_request()
        self._next = None if request is None else self._engine.prefetch(request)

    def __next__(self) -> Event:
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
                if self._next is None and not self._read.has_ended:
                    self._prefetch()
                if (reply := self._next) is None:
                    raise StopIteration
                try:
                    self._waiting(self._engine.wait, reply)
                    page.accept(reply.request, called_ns, now_ns())
                finally:
                    if reply.done:  # otherwise the wait was interrupted, and the chunk is still in flight
                        self._next = None
                if not self._read.has_ended:
                    self._prefetch()
            return page.events.popleft()
        except BaseException as error:
            self._failed(error)
            raise


class ContextReader(GuardedReader, Iterator[Event]):
    """An iterator over a context's events. It prefetches a few chunks while one is consumed."""

    def __init__(self, engine: Engine, read: ContextRead | OrderedRead) -> None:
        self._engine = engine
        self._read = read
        self._leased = LeasedRead(read, now_ns)
        self._replies: deque[tuple[int, Reply]] = deque()
        self._prefetch()

    @property
    def checkpoint(self) -> str:
        """The checkpoint after the event just yielded, as plain text; in reverse, that of the newest event."""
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

    def __iter__(self) -> Iterator[Event]:  # noqa: PYI034 - built-ins are faster
        """Return an iterator that continues from the current event; it is faster than calling `next` repeatedly.

        After an error, resume with a new loop or with `next`.
        """
        return chain.from_iterable(self._batches())

    def _batches(self) -> Iterator[Iterable[Event]]:
        if self._interrupt:
            raise self._refusal()
        try:
            yield from self._leased.rest()
            while self._receive_next():
                yield from self._leased.rest()
        except BaseException as error:
            self._failed(error)
            raise

    def __next__(self) -> Event:
        if self._interrupt:
            raise self._refusal()
        try:
            while (event := self._leased.pop()) is None:
                if not self._receive_next():
                    raise StopIteration
        except BaseException as error:
            self._failed(error)
            raise
        return event

    def _receive_next(self) -> bool:
        """Receive the next chunk; return False at the end."""
        if (request := self._leased.reread_request()) is not None:
            self._waiting(self._engine.execute, request)
            self._leased.accept_reread(request)
            return True
        if self._leased.replace_skipped():
            return True
        self._prefetch()
        if not self._replies or self._read.full:  # `full` means that the read's `limit` is reached.
            self._leased.has_ended = True
            return False
        partition, reply = self._replies[0]
        try:
            self._waiting(self._engine.wait, reply)
            self._leased.accept(partition, reply.request)
        except BaseException:
            if reply.done:  # otherwise the wait was interrupted, and the chunk is still in flight
                self._replies.popleft()
                self._read.put_back(partition)
            raise
        self._replies.popleft()
        self._prefetch()
        return True


class NameReader(GuardedReader, Iterator[str]):
    """An iterator over the names of streams."""

    def __init__(self, engine: Engine, listing: StreamList) -> None:
        self._engine = engine
        self._listing = listing
        self._names: deque[str] = deque()

    def __next__(self) -> str:
        if self._interrupt:
            raise self._refusal()
        try:
            while not self._names:
                chunks = self._waiting(self._engine.execute_all, dict(self._listing.requests()))
                for partition, chunk in chunks.items():
                    self._listing.accept(partition, chunk)
                self._names.extend(self._listing.pop())
                if not self._names and not chunks:
                    raise StopIteration
            return self._names.popleft()
        except BaseException as error:
            self._failed(error)
            raise
