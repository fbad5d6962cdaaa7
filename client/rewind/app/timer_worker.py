"""The timer worker: it keeps the index, and fires what is due.

Firing is a command. The handler's events and the timer's removal are one append with an expected version, so a timer
takes effect once, and never after its cancellation, whatever the index says.
"""

import logging
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from functools import partial
from os import PathLike
from typing import Any, NamedTuple

from rewind.app.cache import Folded
from rewind.app.runner import Runner, describe, origin_of, positions_of
from rewind.app.stream_commands import TIMEOUT_S, Executor, check_list
from rewind.app.timer_events import TIMERS_TYPE, Timer, timers_to_write
from rewind.app.timer_index import AT_ONCE_US, Row, TimerIndex, from_us, to_us
from rewind.arguments import check_limit, check_prefix, check_stream
from rewind.core.feed import NOW
from rewind.errors import AccessDenied, Closed, ContextNotFound, EventsDeleted, InvalidArgument, ProtocolError
from rewind.events import TOMBSTONE_TYPES, Event
from rewind.tokens import has_reached

Handlers = Mapping[str, Callable[[Any, Timer], object]]

BATCH_EVENTS = 10_000  # Rows are scattered over the index, so a larger transaction writes fewer pages for each.
ROUND_TIMERS = 256  # They share one check of the cluster's time, and one transaction.
RETRY_MAX_S = 300

log = logging.getLogger("rewind.app")


class _Attempt(NamedTuple):
    row: Row | None  # what remains in the index
    has_fired: bool = False


class _NotFiredError(Exception):
    """Ends a command without needing the stream's state, which a deletion may have destroyed."""

    def __init__(self, *, is_pending: bool) -> None:
        self.is_pending = is_pending


def _check_handlers(handlers: object) -> None:
    if not isinstance(handlers, Mapping) or not all(
        isinstance(name, str) and ":" not in name and callable(fire) for name, fire in handlers.items()
    ):
        raise InvalidArgument("handlers must map the names of timers, without the part from ':' on, to functions")


class TimerWorker(Runner):
    """Fires the timers of the streams with a prefix."""

    def __init__(
        self, executor: Executor[Any, Any], handlers: Handlers, path: str | PathLike[str], prefix: str
    ) -> None:
        _check_handlers(handlers)
        self._executor = executor
        self._handlers = handlers
        self._index = TimerIndex(path, check_prefix(prefix))
        selection = {"types": sorted([TIMERS_TYPE, *TOMBSTONE_TYPES]), "prefix": prefix, "skip_expired": True}
        super().__init__(executor.runtime, f"{TIMERS_TYPE} {prefix}", self._index.file, BATCH_EVENTS, **selection)

    async def prepare(self) -> str:
        """Return the checkpoint to start from, after emptying an index that this context has not produced.

        A restore or recovery changes the cluster's ID. An older index may then have a valid checkpoint, and still lack
        a timer whose firing was lost.
        """
        await self._runtime.offload(self._index.file.create)
        with suppress(InvalidArgument):
            if not (stored := await super().prepare()):
                return stored
            present = await self._checkpoint_at(NOW)
            if origin_of(stored) == origin_of(present) and has_reached(present, stored):
                return stored
        log.warning("the index of %r is from another context or from before a restore, so it is rebuilt", self.name)
        await self.rebuild(partial(self._runtime.offload, self._index.clear))
        return ""

    async def _apply(self, tx: Any, events: Sequence[Event]) -> None:
        await self._runtime.offload(self._index.apply, tx, events)

    async def _when_caught_up(self) -> bool:
        now_us = to_us(datetime.now(UTC))
        rows = await self._runtime.offload(self._index.due, now_us, ROUND_TIMERS)
        if rows and not await self._has_passed(now_us):  # This machine's clock is ahead of the cluster's.
            await self._read_until(0)  # This raises if the refusal had another reason.
            while rows and not await self._has_passed(now_us := rows[-1].wake_us):
                rows = rows[: len(rows) // 2]
        if rows:
            await self._attempt_all(rows, now_us, may_stop=True)
        return bool(rows)

    async def _has_passed(self, time_us: int) -> bool:
        """Return whether the cluster will give all further events a later time."""
        try:
            await self._read_until(max(0, time_us))
        except InvalidArgument:
            return False
        return True

    async def _read_until(self, time_us: int) -> None:
        time = from_us(time_us)
        with suppress(EventsDeleted):
            await self._runtime.consume(self._runtime.store.read_all(after=time, until=time, limit=1), bool)

    async def fire_due(self, now_us: int) -> int:
        """Fire all that is due at a time, whatever the clocks say, and return how many timers have fired."""
        fired = 0
        async with self._checkpoint.kept_open():
            while True:
                await self.catch_up()
                if not (rows := await self._runtime.offload(self._index.due, now_us, ROUND_TIMERS)):
                    return fired
                fired += await self._attempt_all(rows, now_us)

    async def pending(self, stream: str | None, limit: int) -> list[Row]:
        """Return the first rows, without the timers that were deleted or have expired."""
        if stream is not None and not check_stream(stream).startswith(prefix := self._selection["prefix"]):
            raise InvalidArgument(f"stream {stream!r} lacks the prefix {prefix!r}, so its timers need another worker")
        if check_limit(limit) is None:
            raise InvalidArgument("limit must be a number of timers")
        await self.catch_up()
        expired, partition_of = positions_of(await self._checkpoint_at(None)), self._runtime.store.partition_of
        checked: set[Row] = set()
        while True:
            rows = await self._runtime.offload(self._index.first, stream, limit)
            doubtful = [
                row
                for row in rows
                if row not in checked
                and (row.wake_us == AT_ONCE_US or row.position <= expired[partition_of(row.stream)])
            ]
            if not doubtful:
                return rows
            await self._attempt_all(doubtful, AT_ONCE_US)
            checked = set(rows)

    async def _attempt_all(self, rows: Sequence[Row], now_us: int, *, may_stop: bool = False) -> int:
        async def attempt(row: Row) -> _Attempt:
            # During an outage, a stop would otherwise wait for the timeouts of a whole round.
            return _Attempt(row) if may_stop and self.is_stopping else await self._attempt(now_us, row)

        attempts = await self._runtime.map(attempt, rows)
        changes = zip(rows, (each.row for each in attempts), strict=True)
        await self._runtime.offload(self._index.replace, changes, takes_lock=True)
        return sum(each.has_fired for each in attempts)

    async def _attempt(self, now_us: int, row: Row) -> _Attempt:
        try:
            await self._executor.execute([row.stream], partial(self._decide, now_us, row), None, None, TIMEOUT_S)
        except _NotFiredError as result:
            return _Attempt(row._replace(wake_us=max(row.at_us, row.wake_us)) if result.is_pending else None)
        except Exception as error:
            if row.at_us > now_us or isinstance(error, AccessDenied | Closed | ContextNotFound | ProtocolError):
                raise  # The store has failed, and not this timer.
            pause_s = min(1 << row.failures, RETRY_MAX_S)
            text = "timer %r of stream %r will be tried again in %d s: %s"
            log.error(text, row.name, row.stream, pause_s, describe(error))  # noqa: TRY400 - see `describe`
            return _Attempt(row._replace(wake_us=now_us + pause_s * 1_000_000, failures=row.failures + 1))
        return _Attempt(None, has_fired=True)

    def _decide(self, now_us: int, row: Row, entries: list[Folded[Any]]) -> list[list[object]]:
        [entry], at = entries, from_us(row.at_us)
        is_pending = entry.timers.get(row.name) == at
        if not is_pending or row.at_us > now_us:
            raise _NotFiredError(is_pending=is_pending)
        kind = row.name.partition(":")[0]
        try:
            fire = self._handlers[kind]
        except KeyError:
            raise InvalidArgument(f"this worker has no handler for {kind!r}") from None
        decision = check_list("a timer's decision", fire(entry.state(), Timer(row.name, at)))
        again = timers_to_write({}, decision) or {}
        if row.name in again and again[row.name] <= at:
            raise InvalidArgument(f"timer {row.name!r} may be set again only for a later time")
        return [[Timer.cancel(row.name), *decision]]
