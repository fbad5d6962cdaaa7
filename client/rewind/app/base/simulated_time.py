"""The simulated time of `settle`. It belongs to one context of one connection, in all threads."""

from contextvars import ContextVar
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from weakref import WeakKeyDictionary

from rewind.app.base.runtimes import Runtime
from rewind.events import Event
from rewind_cluster.clock import COUNTER_BITS
from rewind_cluster.util.formatting import EPOCH, MICROSECOND

PAST_MIN = timedelta(minutes=1)  # A later time was meant as the present, and taken a moment before.


@dataclass(eq=False)
class SimulatedClock:
    """The clock of a context that `settle` has been given a time for."""

    now: datetime | None = None  # None between the calls of `settle`
    is_real: bool = False  # whether `now` is still the real time at which the call began
    # Only `present` goes on from the time that earlier calls have reached: a test whose timers are computed from
    # `event.time` may run one scenario after another on a client, each up to the same `now`.
    reached: datetime | None = None
    is_past: bool = False  # The test has begun at a past date, so the real time does not count.
    was_empty: bool = False  # It did so without events, and so stays in the past also in a call without `now`.

    def start(self, start: datetime, end: datetime, *, is_real: bool, is_empty: bool) -> None:
        """Begin a call of `settle`."""
        if not self.reached or self.reached > end:  # Time does not go back, so another scenario begins.
            self.is_past, self.was_empty = end < start - PAST_MIN, is_empty
            self.reached = end if self.is_past else None
        self.now, self.is_real = (self.reached, False) if self.is_past else (start, is_real)

    def leave_past(self) -> None:
        """Return to the present, if a past time has only limited which timers fire."""
        if self.is_past and not self.was_empty:
            self.is_past, self.reached = False, None

    def advance(self, time: datetime) -> None:
        """Jump to a time, unless the clock has already passed that time."""
        if self.now and time > self.now:
            self.now, self.is_real, self.reached = time, False, max(time, self.reached or time)

    def stop(self) -> None:
        """End a call of `settle`."""
        self.now = None


_CLOCKS = WeakKeyDictionary[object, dict[object, SimulatedClock]]()  # by a client's engine, and then its context
# Of the event that a reactor or an effect is handling: its simulated time, and its stored timestamp.
_CAUSE = ContextVar[tuple[datetime | None, int]]("cause", default=(None, 0))


def clock_of(runtime: Runtime) -> SimulatedClock:
    """Return a client's simulated clock, which is created if need be."""
    return _CLOCKS.setdefault(runtime.engine, {}).setdefault(runtime.origin, SimulatedClock())


def _existing_clock(runtime: Runtime) -> SimulatedClock | None:
    clocks = _CLOCKS.get(runtime.engine)
    return clocks.get(runtime.origin) if clocks else None


def past_date(runtime: Runtime) -> datetime | None:
    """Return the simulated present of a test that has begun at a past date."""
    return clock.reached if (clock := _existing_clock(runtime)) and clock.is_past else None


def present(runtime: Runtime) -> datetime:
    """Return the time from which a client's durations count."""
    if not (clock := _existing_clock(runtime)):
        return datetime.now(UTC)
    now = clock.now or past_date(runtime) or datetime.now(UTC)
    return max(now, clock.reached or now)


def as_simulated(runtime: Runtime, event: Event) -> Event:
    """Return an event with its simulated time.

    That time is the simulated present, because the clock advances only after all reactions to earlier events.
    """
    if not (clock := _existing_clock(runtime)) or not (now := clock.now):
        return event
    if clock.is_real and event.time <= now:  # It was stored before the call.
        _CAUSE.set((None, 0))
        return event
    _CAUSE.set((now, event.timestamp))
    return event._replace(timestamp=(now - EPOCH) // MICROSECOND << COUNTER_BITS)


def as_stored(runtime: Runtime, timestamp: int) -> int | None:
    """Return the stored timestamp that a simulated one stands for, or None for the newest. Others stay as they are."""
    if not (clock := _existing_clock(runtime)) or not (now := clock.now):
        return timestamp
    if timestamp >> COUNTER_BITS != (now - EPOCH) // MICROSECOND:
        return timestamp
    simulated, stored = _CAUSE.get()
    return stored if simulated == now else None
