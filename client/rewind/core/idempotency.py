"""Idempotent appends: search the stream for the events' IDs, then append on condition that it has not grown since.

Invariant: events are sent with expected version V only after a search has shown that versions 1 to V lack their IDs. So
they are written once, despite other clients and however late a retry arrives. If the stream has grown, the new events
are searched and the append is tried again, until its deadline.

The search covers only the events that are left, so a retry whose original was deleted or erased may be written again.

The IDs that were read are cached, and the next search reads only new events. Contexts with retention have no cache,
because a stream whose events have all expired is *forgotten*, and starts again at version 1.
Idempotent appends of one client to one stream run one after the other, because they would only refuse each other.
"""

from collections import OrderedDict, deque
from collections.abc import Callable, Generator, Iterable
from struct import iter_unpack
from typing import Any, TypeVar
from uuid import UUID

from rewind.core.append import Append
from rewind.core.reads import StreamRead
from rewind.core.refusals import not_accepted, retry_unverifiable
from rewind.core.request_types import ReadConsistency
from rewind.core.requests import Call, Request
from rewind.core.routing import Routing
from rewind.errors import (
    Closed,
    DeadlineExceeded,
    DuplicateEventId,
    EventsDeleted,
    RewindError,
    Unavailable,
    WrongExpectedVersion,
)
from rewind.events import ANY, AppendResult, Event
from rewind_cluster.columns import ID_BYTES

CACHE_BYTES_MAX = 16 * 1024 * 1024  # the IDs of a million events, all streams together
CACHE_ENTRY_BYTES = 512  # overhead per cached stream: its name and the Python objects
FEW_IDS = 16  # this many substring searches cost as much as one Python loop over the IDs

T = TypeVar("T")
Key = tuple[int, str]  # context and stream
Steps = Generator[Call, Any, T]  # yields each call that is to be made, and is sent its result or thrown its error


class IdCache:
    """An LRU cache of event IDs. For each stream it has the IDs from version 1 on, without gaps, 16 bytes each."""

    def __init__(self) -> None:
        self._streams: OrderedDict[Key, bytearray] = OrderedDict()
        self._bytes = 0

    def get(self, key: Key) -> bytes | bytearray:
        """Return the IDs that are known of a stream."""
        if key not in self._streams:
            return b""
        self._streams.move_to_end(key)
        return self._streams[key]

    def extend(self, key: Key, version: int, ids: bytes) -> None:
        """Add the IDs that follow `version`, unless that leaves a gap or the stream alone would not fit."""
        known = len(self.get(key))
        if not ids or known != version * ID_BYTES or CACHE_ENTRY_BYTES + known + len(ids) > CACHE_BYTES_MAX:
            return
        self._streams.setdefault(key, bytearray()).extend(ids)
        self._bytes += len(ids) + (0 if known else CACHE_ENTRY_BYTES)
        while self._bytes > CACHE_BYTES_MAX:
            _, evicted = self._streams.popitem(last=False)
            self._bytes -= CACHE_ENTRY_BYTES + len(evicted)


class _Operation:
    """One idempotent append, as a sequence of reads and conditional appends."""

    def __init__(self, append: Append, cache: IdCache) -> None:
        ((self._stream, self._expected, self._events),) = append.parts
        self.append = append
        self.key = append.origin.context, self._stream
        self.conflicts = 0  # how often another writer was faster
        self.steps = self._run()
        self._cache = cache
        self._ids = [each for (each,) in iter_unpack(f"{ID_BYTES}s", self._events.ids)]
        self._searched = 0  # the stream does not hold the IDs up to this version
        self._first_version = 1  # the stream's first event that is left

    def _run(self) -> Steps[AppendResult]:
        """Alternate between searching and appending, until the events are written or found to be stored already."""
        found = self._search(self._cache.get(self.key)) or (yield from self._search_new_events())
        while not found:
            if ANY < self._expected < self._first_version - 1:
                raise retry_unverifiable(self._stream, self._expected, self._first_version)
            if ANY < self._expected < self._searched:
                yield from self._check_not_erased()
            if self._expected not in (ANY, self._searched):
                raise WrongExpectedVersion(self._stream, self._expected, self._searched)
            try:
                result: AppendResult = yield self._conditional_append()
            except (WrongExpectedVersion, EventsDeleted):
                self.conflicts += 1
            else:
                self._cache.extend(self.key, self._searched, self._events.ids)
                return result
            found = yield from self._search_new_events()
        return (yield from self._first_result())

    def _search(self, ids: bytes | bytearray) -> bool:
        """Return whether `ids` has one of the append's IDs, and advance `_searched` to just before it or to the end."""
        # A substring search is fast, but can match across two IDs. So it only decides whether the loop is needed.
        if len(self._ids) > FEW_IDS or any(each in ids for each in self._ids):
            own = set(self._ids)
            for number, (stored,) in enumerate(iter_unpack(f"{ID_BYTES}s", bytes(ids))):
                if stored in own:
                    self._searched += number
                    return True
        self._searched += len(ids) // ID_BYTES
        return False

    def _search_new_events(self) -> Steps[bool]:
        """Read the stream after `_searched`, and return whether it has one of the append's IDs."""
        read = self._read(limit=None)
        while (request := read.next_request()) is not None:
            chunk = yield request
            self._first_version = chunk.first_version
            if chunk.version < self._searched or self._searched + 1 < chunk.first_version:
                self._searched = chunk.first_version - 1  # The stream was forgotten, or has lost its beginning.
                read = self._read(limit=None)
                continue
            ids = b"".join([event.packed_id for event in read.accept(chunk)])
            self._cache.extend(self.key, self._searched, ids)
            if self._search(ids):
                return True
        return False

    def _check_not_erased(self) -> Steps[None]:
        """Raise `EventsDeleted` if the event after `expected` is erased, because it may have been this append's."""
        read = self._read(limit=1, after=self._expected)
        while (request := read.next_request()) is not None:
            if any(event.erased for event in read.accept((yield request))):
                raise retry_unverifiable(self._stream, self._expected, self._first_version)

    def _first_result(self) -> Steps[AppendResult]:
        """Return the result of the stored events after `_searched`. Raises `DuplicateEventId` unless they are ours."""
        read = self._read(limit=len(self._ids))
        contents = dict(zip(self._ids, zip(self._events.types, self._events.datas, strict=True), strict=True))
        stored: list[Event] = []  # without their data: others' events may be large
        while (request := read.next_request()) is not None:
            for event in read.accept((yield request)):
                if event.erased:
                    raise retry_unverifiable(self._stream, self._searched, self._first_version)
                if contents.get(event.packed_id, (event.type, event.data)) != (event.type, event.data):
                    raise DuplicateEventId(self._stream, event.id, event.version, "with other content")
                stored.append(event._replace(data=b"", packed_metadata=None))
        if [event.packed_id for event in stored] != self._ids:
            first = UUID(bytes=stored[0].packed_id if stored else self._ids[0])
            raise DuplicateEventId(self._stream, first, self._searched + 1, "with other events beside it")
        last = stored[-1]
        return AppendResult(last.version, last.position, last.partition, last.timestamp, self.append.origin)

    def _read(self, limit: int | None, after: int | None = None) -> StreamRead:
        after = self._searched if after is None else after
        append, consistency = self.append, ReadConsistency(fresh=True, at_least=0)
        location = append.origin, append.partition, self._stream
        return StreamRead(*location, consistency, append.timeout_us, after=after, limit=limit, reverse=False)

    def _conditional_append(self) -> Append:
        append, parts = self.append, ((self._stream, self._searched, self._events),)
        conditional = Append(parts, append.size, append.partition, append.origin, append.timeout_us)
        conditional.deadline_us, conditional.idempotent = append.deadline_us, True
        return conditional

    def explain(self, error: RewindError, step: Call | None) -> RewindError:
        """Translate the error of a failed step into the error of the idempotent append."""
        append = self.append
        if self.conflicts and isinstance(error, DeadlineExceeded | Unavailable):
            return not_accepted(append, (None, ""), f"other writers appended first {self.conflicts} times")
        if isinstance(step, Request) and error is step.error:
            kind = Unavailable if isinstance(error, DeadlineExceeded | Closed) else type(error)
            return kind(f"{append.describe()}: nothing was written; {error}")
        return error


class IdempotentAppends:
    """The idempotent appends of a core. Each runs as a series of *steps*: reads and conditional appends.

    `submit_append` and `submit` send a step through the core. The core passes completed steps to `advance`.
    """

    def __init__(
        self, submit_append: Callable[[Append, int], None], submit: Callable[[Request, int], None], routing: Routing
    ) -> None:
        self._routing = routing
        # Each stream with a running append has an entry here: the appends that wait behind it.
        self.queues: dict[Key, deque[_Operation]] = {}
        self._submit_append = submit_append
        self._submit = submit
        self._cache = IdCache()
        self._steps: dict[Call, _Operation] = {}  # the step in flight of each running append
        self._abandoned = False

    def is_step(self, append: Append) -> bool:
        """Return whether an append is the conditional one that was made here for an idempotent append."""
        return append in self._steps

    def add(self, append: Append, now_us: int) -> None:
        """Begin an append that has its deadline, or queue it behind the others to its stream."""
        # In a context with retention, each append gets an empty cache of its own, because cached IDs could be stale.
        operation = _Operation(append, IdCache() if append.origin.context in self._routing.expiring else self._cache)
        if operation.key in self.queues:
            self.queues[operation.key].append(operation)
        else:
            self.queues[operation.key] = deque()
            self._begin(operation, next(operation.steps), now_us)

    def advance(self, completed: Iterable[Call], now_us: int) -> list[Call]:
        """Continue after the steps among `completed`; return the other calls, and the appends that have ended."""
        ended: list[Call] = []
        for call in completed:
            operation = self._steps.pop(call, None)
            if operation is None:
                ended.append(call)
            elif not self._resume(operation, call, now_us):
                ended.append(operation.append)
                self._begin_next(operation.key, now_us)
        return ended

    def _resume(self, operation: _Operation, done: Call, now_us: int) -> bool:
        """Begin the step that follows one that is done. Return False if the append has ended instead."""
        append = operation.append
        try:
            step = operation.steps.send(done.result) if done.error is None else operation.steps.throw(done.error)
        except StopIteration as end:
            append.result = end.value
        except RewindError as error:
            append.error = operation.explain(error, done).with_traceback(None)
        else:
            if not self._abandoned and now_us < append.deadline_us:
                self._begin(operation, step, now_us)
                return True
            reason = "the store was closed" if self._abandoned else "the stream was still being searched for its IDs"
            append.error = operation.explain(not_accepted(append, (None, ""), reason), None)
        return False

    def _begin_next(self, key: Key, now_us: int) -> None:
        queue = self.queues[key]
        if queue:
            operation = queue.popleft()
            self._begin(operation, next(operation.steps), now_us)
        else:
            del self.queues[key]

    def _begin(self, operation: _Operation, step: Call, now_us: int) -> None:
        self._steps[step] = operation
        if isinstance(step, Append):
            self._submit_append(step, now_us)
        else:
            assert isinstance(step, Request)
            step.timeout_us = max(1, operation.append.deadline_us - now_us)
            self._submit(step, now_us)

    # The running appends end with their steps. The calls below end those that wait behind them, and return them.

    def expire(self, now_us: int, reason: str) -> list[Append]:
        """End the waiting appends whose deadline has passed. `reason`: the state of the connections."""
        reason = f"it waited behind other idempotent appends to the stream; {reason}"
        return self._end_waiting(
            lambda each: not_accepted(each, (None, ""), reason) if each.deadline_us <= now_us else None
        )

    def deny(self, error: type[RewindError], reason: str) -> list[Append]:
        """End the waiting appends because no node admits this client."""
        return self._end_waiting(lambda each: error(f"{each.describe()}: {reason}; nothing was written"))

    def abandon(self) -> list[Append]:
        """End the waiting appends and begin no more steps, because the store closes."""
        self._abandoned = True
        return self._end_waiting(lambda each: not_accepted(each, (None, ""), "the store was closed"))

    def _end_waiting(self, error_of: Callable[[Append], RewindError | None]) -> list[Append]:
        ended = []
        for key, queue in self.queues.items():
            for operation in queue:
                operation.append.error = error_of(operation.append)
            ended += [each.append for each in queue if each.append.error is not None]
            self.queues[key] = deque(each for each in queue if each.append.error is None)
        return ended

    def next_deadline_us(self) -> int | None:
        """Return the earliest deadline of a waiting append."""
        return min((each.append.deadline_us for queue in self.queues.values() for each in queue), default=None)
