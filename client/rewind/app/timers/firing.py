"""Firing: the attempts on one stream's timers.

Firing is a command. The handler's events and the timer's removal are one append with an expected version, so a timer
takes effect once, and never after its cancellation, whatever the index says. The stream also decides the order: a timer
fires only after each earlier one has fired, or has just failed.

| in an attempt on a row of the index | the row           | and                                 |
|-------------------------------------|-------------------|-------------------------------------|
| its timer fires                     | is deleted        |                                     |
| an earlier timer fires              | stays             | it comes up again at once           |
| an earlier timer fails              | is tried again    | that timer is passed over           |
| its timer is pending, but not due   | wakes at its time |                                     |
| its timer is no longer pending      | is deleted        | `on_gone` is called                 |
| its timer fails                     | waits for a retry | `on_failure` is called              |
| the cluster is unavailable          | waits for a retry | the stream's later rows are skipped |
"""

from collections.abc import Awaitable, Callable, Mapping
from datetime import datetime
from typing import Any, NamedTuple

from rewind.app.base.deadline import Deadline
from rewind.app.base.ended_threads import anchored
from rewind.app.base.failures import PERMANENT, TEMPORARY, retry_pause_s
from rewind.app.base.interrupts import is_interrupt
from rewind.app.base.logs import describe, log
from rewind.app.base.runtimes import Runtime
from rewind.app.base.simulated_time import present
from rewind.app.base.spans import in_span
from rewind.app.commands.entries import Folded
from rewind.app.commands.executor import Executor
from rewind.app.commands.repeated_decisions import check_list
from rewind.app.commands.requests import Request
from rewind.app.frozen_formats.timer_events import Fired, Timer, timers_to_write
from rewind.app.timers.timer_index import Row, from_us, to_us
from rewind.errors import InvalidArgument
from rewind.events import Event

Handlers = Mapping[str, Callable[[Any, Timer], object]]

TRACED_EVENTS_MAX = 100  # A timer's span is worth one short read.


class Attempt(NamedTuple):
    """The result of an attempt on a row of the index."""

    row: Row | None  # what remains in the index
    fired_at: datetime | None = None  # the time of the timer that has fired, which may be an earlier one than the row's
    has_failed: bool = False


class Firing(NamedTuple):
    """What the attempts of one round share. `now_us` is the time up to which timers are due."""

    runtime: Runtime
    executor: Executor[Any, Any]
    handlers: Handlers
    now_us: int
    new_deadline: Callable[[], Deadline]
    on_failure: Callable[[Row, Exception], None]
    on_gone: Callable[[Row], Awaitable[None]]


class _Pending(NamedTuple):
    """A timer as a stream lists it. Anybody can append such a list, so `Timer` may refuse its name."""

    at: datetime
    name: str


class _NotFiredError(Exception):
    """Ends a command without needing the stream's state, which a deletion may have destroyed."""

    def __init__(self, *, is_pending: bool) -> None:
        self.is_pending = is_pending


class _Decision:
    """The `decide` of one command for the timer `own`. It fires an earlier timer instead, unless that has `failed`.

    `chosen` is the timer of its last call, and `handler_error` what the application's handler has raised then.
    """

    def __init__(self, firing: Firing, own: _Pending, failed: set[_Pending]) -> None:
        self._firing, self._own, self._failed = firing, own, failed
        self.chosen = own
        self.handler_error: Exception | None = None

    def __call__(self, entries: list[Folded[Any]]) -> list[list[object]]:
        [entry], own = entries, self._own
        is_pending = entry.timers.get(own.name) == own.at
        if not is_pending or to_us(own.at) > self._firing.now_us:
            raise _NotFiredError(is_pending=is_pending)
        earlier = {_Pending(at, name) for name, at in entry.timers.items() if at < own.at}
        self.chosen = min(earlier - self._failed, default=own)
        timer = Timer(self.chosen.name, self.chosen.at)
        kind = timer.name.partition(":")[0]
        try:
            fire = self._firing.handlers[kind]
        except KeyError:
            raise InvalidArgument(f"this worker has no handler for {kind!r}") from None
        try:
            decision = check_list("a timer's decision", fire(entry.state(), timer))
        except Exception as error:
            self.handler_error = error
            raise
        decision = [Fired(timer.name, timer.at), *decision]
        again = timers_to_write({}, decision, present(self._firing.runtime)) or {}
        if timer.name in again and again[timer.name] <= timer.at:
            raise InvalidArgument(f"timer {timer.name!r} may be set again only for a later time")
        return [decision]


class StreamAttempts:
    """The attempts of one round on one stream, whose rows must come in the order of their times."""

    def __init__(self, firing: Firing) -> None:
        self.has_outage = False
        self._firing = firing
        self._failed: set[_Pending] = set()  # These hold no later timer back in this round.

    async def attempt(self, row: Row) -> Attempt:
        """Fire a row's timer, or the earliest one of its stream that comes before it and does not fail."""
        firing, own = self._firing, _Pending(from_us(row.at_us), row.name)
        while True:
            decision = _Decision(firing, own, self._failed)
            try:
                listing = await self._listing_of(row)
                not_fired = await anchored(in_span(firing.runtime, listing, self._execute(row, decision)))
                break
            except Exception as error:
                is_from_store = error is not decision.handler_error
                if row.at_us > firing.now_us or is_interrupt(error) or (is_from_store and isinstance(error, PERMANENT)):
                    raise  # The worker has failed, and not this timer.
                self.has_outage = is_from_store and isinstance(error, TEMPORARY)
                self._failed.add(decision.chosen)
                if self.has_outage or decision.chosen == own:  # An earlier timer's failure is reported at its own row.
                    firing.on_failure(row, error)
                    return Attempt(_postponed(row, firing.now_us, error), has_failed=True)
            finally:
                decision.handler_error = None  # avoids a reference cycle through the error's traceback
        if not not_fired:
            return Attempt(None if decision.chosen == own else row, decision.chosen.at)
        if not_fired.is_pending:
            return Attempt(row._replace(wake_us=max(row.at_us, row.wake_us)))
        await firing.on_gone(row)
        return Attempt(None)

    async def _execute(self, row: Row, decision: _Decision) -> _NotFiredError | None:
        try:
            await self._firing.executor.execute(Request({row.stream: None}, decision, self._firing.new_deadline()))
        except _NotFiredError as result:
            return result
        return None

    async def _listing_of(self, row: Row) -> Event | None:
        """Return the `$timers` event that has listed a due timer last, as the cause for the timer's span.

        The result is None if the store has no tracing, or if the event is not among the stream's newest.
        """
        runtime = self._firing.runtime
        if runtime.open_span is None or row.at_us > self._firing.now_us:
            return None
        reader = runtime.store.read(row.stream, after=None, reverse=True, limit=TRACED_EVENTS_MAX)
        events = await runtime.take(reader, TRACED_EVENTS_MAX)
        return next((event for event in events if event.position == row.position), None)


def _postponed(row: Row, now_us: int, error: Exception) -> Row:
    pause_s = retry_pause_s(row.failures)
    log.error("timer %r of stream %r will be tried again in %d s: %s", row.name, row.stream, pause_s, describe(error))
    return row._replace(wake_us=now_us + pause_s * 1_000_000, failures=row.failures + 1)
