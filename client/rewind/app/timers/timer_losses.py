"""Warnings about timers that cannot fire, because the `$timers` event that lists them does not last long enough."""

from collections.abc import Sequence
from contextlib import suppress
from datetime import UTC, datetime, timedelta

from rewind.app.base.logs import log
from rewind.app.base.runtimes import Runtime, now_s, resolve
from rewind.app.base.timer_events import timers_in
from rewind.app.timers.timer_index import Row
from rewind.errors import RewindError
from rewind.events import TIMERS_TYPE, Event

RETENTION_CHECK_S = 60.0  # the longest delay in noticing a change of `max_age`
WARNINGS_MAX = 100  # A timer's kind is its name up to the first `:`, so names without one may all be different kinds.


class TimerLosses:
    """The warnings of one worker."""

    def __init__(self, runtime: Runtime) -> None:
        self._runtime = runtime
        self._max_age: timedelta | None = None
        self._check_s = 0.0
        self._warned_kinds: set[str] = set()

    async def warn_of_expiry(self, events: Sequence[Event], context: int) -> None:
        """Warn of timers that are due only after their event expires, once for each kind."""
        lists = {event.stream: event for event in events if event.type == TIMERS_TYPE}
        if not lists or (max_age := await self._current_max_age(context)) is None:
            return
        for event in lists.values():
            for name, at in timers_in(event).items():
                kind = name.partition(":")[0]
                is_new = kind not in self._warned_kinds and len(self._warned_kinds) < WARNINGS_MAX
                if is_new and at - event.time > max_age and at > datetime.now(UTC):
                    self._warned_kinds.add(kind)
                    log.warning(
                        "timer %r of stream %r is set further ahead than the context's max_age of %s, so it expires "
                        "before it fires: renew it in time with Timer.keep(), or raise max_age",
                        name,
                        event.stream,
                        max_age,
                    )

    async def _current_max_age(self, context: int) -> timedelta | None:
        if now_s() >= self._check_s:
            self._check_s = now_s() + RETENTION_CHECK_S
            with suppress(RewindError):  # A warning must not hold the timers up.
                contexts = await resolve(self._runtime.store.contexts(timeout=1))
                self._max_age = next((each.max_age for each in contexts if each.number == context), None)
        return self._max_age

    async def warn_if_lost(self, row: Row) -> None:
        """Warn if a timer that is no longer pending has expired or was truncated. A deletion is meant to cancel it."""
        first = await self._runtime.take(self._runtime.store.read(row.stream, after=None, limit=1), 1)
        if not first or (first[0].position > row.position and first[0].type != "$deleted"):
            log.warning(
                "timer %r of stream %r will not fire, because the event that set it has expired or was truncated. "
                "Unless it was cancelled before, it is lost: Timer.keep() writes a stream's timers again",
                row.name,
                row.stream,
            )
