"""Settling: running projections, reactors and timers in a test, until none has anything left to do.

A *round* lets each reactor and projection catch up. Timers fire only after a round that has added no event, and only
the earliest ones, because a reaction to those may cancel a later timer, as it would in real time.
"""

from collections.abc import Sequence
from datetime import UTC, datetime
from typing import Any

from rewind.app.base.runtimes import now_s, run_blocking
from rewind.app.base.timer_events import check_datetime
from rewind.app.projections import AsyncProjection, Projection
from rewind.app.projections.projection_worker import ProjectionWorker
from rewind.app.projections.runner import origin_of, positions_of, present_checkpoint
from rewind.app.reactors import AsyncReactor, Reactor
from rewind.app.reactors.reactor_worker import ReactorWorker
from rewind.app.timers import AsyncTimers, Timers
from rewind.app.timers.timer_index import to_us
from rewind.app.timers.timer_worker import TimerWorker
from rewind.engine.cancellation import in_own_task
from rewind.errors import InvalidArgument

ROUNDS_MAX = 50  # A process has a handful of steps, and each round takes a reactor about a tenth of a second.
EVENTS_MAX = 10_000  # A chain that branches adds so many long before it reaches the limit of rounds.
TOGETHER_US = 1_000_000  # Timers that are so close would race with each other's reactions in real time too.
STALL_S = 30.0  # the default of `Reactor.catch_up`


def settle(
    *workers: Projection[Any, Any] | Reactor | Timers,
    now: datetime | None = None,
    max_rounds: int = ROUNDS_MAX,
    max_events: int = EVENTS_MAX,
) -> None:
    """Run workers until none has anything left to do, and raise the first error, also of a timer or a hook, in a test.

    Timers fire up to the time `now`, by default the present, each after the reactions to the earlier ones.

    Raises `InvalidArgument` for a chain of reactions or timers that does not end within `max_rounds` steps, and if the
    workers add more than `max_events`. A timer that is set again for ever later times is no such chain.
    """
    if not workers or not all(isinstance(each, Projection | Reactor | Timers) for each in workers):
        raise InvalidArgument("give settle each Projection, Reactor and Timers as an argument, or use settle_async")
    run_blocking(_Settling(workers, now, max_rounds, max_events).run())


async def settle_async(
    *workers: AsyncProjection[Any, Any] | AsyncReactor | AsyncTimers,
    now: datetime | None = None,
    max_rounds: int = ROUNDS_MAX,
    max_events: int = EVENTS_MAX,
) -> None:
    """`settle` for asyncio."""
    if not workers or not all(isinstance(each, AsyncProjection | AsyncReactor | AsyncTimers) for each in workers):
        raise InvalidArgument("give settle_async each AsyncProjection, AsyncReactor and AsyncTimers, or use settle")
    await in_own_task(_Settling(workers, now, max_rounds, max_events).run())


class _Settling:
    """One call of `settle`."""

    def __init__(self, workers: Sequence[Any], now: datetime | None, rounds_max: int, events_max: int) -> None:
        if not all(type(limit) is int and limit > 0 for limit in (rounds_max, events_max)):
            raise InvalidArgument("max_rounds and max_events must be numbers from 1 on")
        runners = [each._runner for each in workers]  # noqa: SLF001 - of this package
        self._reactors = [each for each in runners if isinstance(each, ReactorWorker)]
        self._projections = [each for each in runners if isinstance(each, ProjectionWorker)]
        self._timers = [each for each in runners if isinstance(each, TimerWorker)]
        self._runtimes = {id(each._runtime.store): each._runtime for each in runners}.values()  # noqa: SLF001
        self._now_us = None if now is None else to_us(check_datetime("now", now))
        self._rounds_max, self._events_max = rounds_max, events_max
        self._first_count = 0
        # The timers that were due when the last chain grew.
        self._generation: set[tuple[TimerWorker, str, str, int]] = set()
        self._generations: list[tuple[int, float]] = []  # the time of each one's first timer, and of its firing

    async def run(self) -> None:
        self._first_count = await self._count_events()
        await self._react()
        while await self._fire_earliest():
            await self._react()

    async def _count_events(self) -> int:
        checkpoints = [await present_checkpoint(each) for each in self._runtimes]
        return sum({origin_of(each): sum(positions_of(each).values()) for each in checkpoints}.values())

    async def _react(self) -> None:
        """Run rounds until one adds no event."""
        count = await self._count_events()
        for _ in range(self._rounds_max + 1):
            if count - self._first_count > self._events_max:
                raise await self._endless(f"the workers have added over {self._events_max} events", "max_events")
            for reactor in self._reactors:
                await reactor.catch_up(STALL_S)
            for projection in self._projections:  # Its `after_commit` may append too.
                await projection.catch_up_strictly()
            before, count = count, await self._count_events()
            if count == before:
                return
        raise await self._endless(f"reactions still add events after {self._rounds_max} rounds", "max_rounds")

    async def _fire_earliest(self) -> bool:
        """Fire the earliest timers that are due, and return whether there were any."""
        now_us = to_us(datetime.now(UTC)) if self._now_us is None else self._now_us
        due = [(worker, row) for worker in self._timers for row in await worker.due_by(now_us)]
        if not due:
            return False
        first_us = min(row.at_us for _, row in due)
        timers = {(worker, row.stream, row.name, row.at_us) for worker, row in due}
        if not any(timer[-1] == first_us for timer in timers & self._generation):
            self._generation = timers
            await self._check_progress(first_us)
        for worker in self._timers:
            if rows := [row for each, row in due if each is worker and row.at_us < first_us + TOGETHER_US]:
                await worker.fire(rows)
        return True

    async def _check_progress(self, at_us: int) -> None:
        """Refuse a chain of timers whose times advance only with the clock, and so never reach `now`."""
        self._generations.append((at_us, now_s()))
        if len(self._generations) > self._rounds_max:
            (first_us, began_s), self._generations = self._generations[0], []
            if (at_us - first_us) / 1e6 <= 2 * (now_s() - began_s):
                problem = (
                    f"timers were set {self._rounds_max} times in a row for about the same time, as happens if that is "
                    "computed from the present and not from `timer.at`"
                )
                raise await self._endless(problem, "max_rounds")

    async def _endless(self, problem: str, limit: str) -> InvalidArgument:
        last = []
        for runtime in self._runtimes:
            last += await runtime.take(runtime.store.read_all(ordered=True, reverse=True, limit=3), 3)
        events = ", ".join(f"{event.type!r} in {event.stream!r}" for event in reversed(last))
        return InvalidArgument(
            f"settle would not end: {problem}. The last events are {events}. End that chain, or raise {limit}"
        )
