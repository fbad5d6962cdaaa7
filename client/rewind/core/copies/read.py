"""Reads of a stream or a context that hand out no event whose lease has ended; see `rewind.core.copies`."""

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from itertools import repeat, starmap, takewhile
from operator import gt, itemgetter

from rewind.core.base.expiry import with_consumer_checkpoint
from rewind.core.base.request_types import ContextRange
from rewind.core.base.requests import Request
from rewind.core.order.read import OrderedRead
from rewind.core.reading.reads import ContextRead, StreamRead
from rewind.core.reading.rereader import CopyLease, Leases, Missing, checkpoint_before
from rewind.errors import EventsDeleted, InvalidArgument
from rewind.events import Event
from rewind.queries import Condition
from rewind_cluster.deletion.erasure import COPY_AGE_MAX_US
from rewind_cluster.fast import native_fast_path


class StreamPage:
    """The buffered `events` of a stream's read. From `until_ns` on, the shell must call `put_back`.

    The read itself fetches them again, because it knows when a missing event is an error.
    """

    __slots__ = ("_read", "_was_late", "events", "until_ns")

    def __init__(self, read: StreamRead) -> None:
        self.events: deque[Event] = deque()
        self.until_ns = 0
        self._read = read
        self._was_late = False

    def accept(self, request: Request, called_ns: int, now_ns: int) -> None:
        """Accept the next chunk for a caller that has waited since `called_ns`, or ignore it if it is outdated."""
        self.until_ns = (request.sent_us + COPY_AGE_MAX_US) * 1000
        if called_ns >= self.until_ns:
            return
        is_late = now_ns >= self.until_ns
        if is_late and self._was_late:  # The link is slow; see `Rereader.accept`.
            self.until_ns = now_ns + COPY_AGE_MAX_US * 1000
        self._was_late = is_late
        self.events.extend(self._read.accept(request.result))

    def put_back(self) -> None:
        """Drop the events, so that the read's next request asks for them."""
        self._read.put_back(self.events[0], len(self.events))
        self.events.clear()


@native_fast_path()
def _take_until(events: Iterable[Event], clock_ns: Callable[[], int], until_ns: int) -> Iterator[Event]:
    """Return an iterator that takes no more events once the clock has reached `until_ns`.

    It reads the clock before each event, because the consumer may have paused after any of them, or its whole process
    may have, so that no timer could have fired.
    """
    in_time = takewhile(partial(gt, until_ns), starmap(clock_ns, repeat(())))
    return map(itemgetter(1), zip(in_time, events, strict=False))


class LeasedRead:
    """The consumer's side of a read. `clock_ns` counts nanoseconds, so that it can be a built-in: each event calls it.

    When `pop` returns None, the shell executes `reread_request` if there is one, and only otherwise gets a new chunk.

    `at_hand` has some of the events that `pop` would return next, and a shell may take them from there. It ends with
    the first lease of their partitions. `pop` goes on only when it has ended, so no event can overtake another.
    """

    def __init__(self, read: ContextRead | OrderedRead, clock_ns: Callable[[], int]) -> None:
        self._read = read
        self.has_ended = False  # The shell sets this when it has handed out the last event.
        self.at_hand: Iterator[Event] = iter(())
        self._clock_ns = clock_ns
        self._rereader = read.rereader()
        self._leases = Leases()  # Its positions are negated in a reverse read.
        self._until_ns: dict[int, int] = {}  # No lease of a partition ends before this time.
        self._outdated: Event | None = None  # the next event, if it must be read again
        self._skipped = 0  # So many events were gone when they were read again, and still count towards `limit`.

    @property
    def checkpoint(self) -> str:
        """The checkpoint of the read, including the event that was popped last."""
        if self._outdated is None or self._rereader.reverse:
            return self._read.checkpoint
        return checkpoint_before(self._read.checkpoint, [self._outdated])

    @property
    def condition(self) -> Condition:
        """The condition that the read's result is still complete."""
        if not self.has_ended:
            raise InvalidArgument("the read has not ended, so it has no condition yet: iterate over all its events")
        return self._read.filter.condition(self.checkpoint)

    def replace_skipped(self) -> bool:
        """Let the read go on if skipped events have used up its `limit`, and return whether to `pop` again.

        A page with fewer events than its limit would look like the last one.
        """
        if not self._skipped or not self._read.full:
            return False
        self._read.raise_limit(self._skipped)
        self._skipped = 0
        return True

    def accept(self, partition: int, request: Request) -> None:
        """Pass the result of one of the read's requests to it."""
        chunk = request.result
        self._read.accept(partition, chunk)
        if isinstance(chunk, ContextRange) and chunk.rows.count:
            through = -chunk.through - 1 if self._rereader.reverse else chunk.through
            self._leases.add(partition, through, lease := CopyLease(request.sent_us + COPY_AGE_MAX_US))
            self._until_ns.setdefault(partition, lease.until_us * 1000)

    def reread_request(self) -> Request | None:
        """Return the request that reads the next event again, if that is needed."""
        return None if self._outdated is None else self._rereader.request(self._outdated)

    def accept_reread(self, request: Request) -> None:
        """Accept the result of a `reread_request`."""
        self._rereader.accept(request, self._clock_ns() // 1000)

    def pop(self) -> Event | None:
        """Return the next event, or None if a request is needed."""
        if (event := next(self.at_hand, None)) is not None:
            return event
        while (event := self._outdated or self._read.pop()) is not None:
            if self._clock_ns() < self._until_ns[event.partition] or (event := self._current(event)) is not None:
                events, partitions = self._read.at_hand()
                self.at_hand = _take_until(events, self._clock_ns, min(map(self._until_ns.__getitem__, partitions)))
                return event
            if self._outdated is not None:
                break
        return None

    def rest(self) -> Iterator[Iterable[Event]]:
        """Yield the events that `pop` would return until a request is needed, in batches that cost no Python call."""
        while (first := self.pop()) is not None:
            yield (first,)
            yield self.at_hand

    def _current(self, event: Event) -> Event | None:
        """Return an event as it may be handed out, or None if it is gone or becomes `_outdated`."""
        now_us = self._clock_ns() // 1000
        lease = self._leases.at(event.partition, -event.position if self._rereader.reverse else event.position)
        if now_us < lease.until_us:
            self._outdated, self._until_ns[event.partition] = None, lease.until_us * 1000
            return event
        self._outdated = event
        try:
            found = self._rereader.find(event, now_us)
        except EventsDeleted as error:
            raise with_consumer_checkpoint(error, self.checkpoint) from None
        if found is None:
            return None
        self._outdated = None
        if isinstance(found, Missing):
            self._skipped += 1
            return None
        return found[0]
