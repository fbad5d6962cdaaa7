"""The load driver: it starts and times operations, with a limit in flight, at full speed or at a steady rate.

An operation counts only once it is acknowledged. Errors that a cluster under stress can return (a retriable error, an
unknown outcome) are counted as failures; any other error ends the run.
"""

import asyncio
import gc
import selectors
import time
from collections import Counter, defaultdict, deque
from collections.abc import Awaitable, Callable, Sequence
from contextvars import copy_context
from functools import partial
from typing import Any

from rewind.bench.latencies import Latencies
from rewind.bench.machine import anonymous_bytes
from rewind.bench.tasks import Pace, TaskResult
from rewind.bench.timeline import Recorder
from rewind.errors import OutcomeUnknown, RewindError

# With a rate, operations may still start this long after a run's end. That is far more than timers lag on a busy
# machine, but short compared with a run.
LATE_MAX_S = 1.0
GC_THRESHOLDS = (50_000, 20, 100)  # At the default of 700, the collector keeps scanning the operations in flight.

# An operation is its kind (such as "append"), its number of events, and an awaitable that starts it and returns the
# future of its result.
Operation = tuple[str, int, Awaitable["asyncio.Future[Any]"]]


def reduce_gc_frequency() -> None:
    """Make the garbage collector run rarely, as suits a program with many operations in flight."""
    gc.set_threshold(*GC_THRESHOLDS)


def paced_loop() -> asyncio.AbstractEventLoop:
    """Return an event loop for processes that keep a rate.

    epoll sleeps whole milliseconds, select microseconds: with epoll a steady rate would come in bursts.
    """
    return asyncio.SelectorEventLoop(selectors.SelectSelector())


class RunStats:
    """The statistics of a run's operations: latencies, counts and failures.

    `done` and `events` count the successful operations and their events, by kind. `not_begun`: the operations that the
    rate called for, but that could not start before the run was over. `held_back`: those that started late,
    because the limit in flight was reached.
    """

    def __init__(self, pace: Pace, recorder: Recorder | None = None) -> None:
        self._pace = pace
        self._recorder = recorder
        self._fatal: BaseException | None = None
        self.latencies: dict[str, Latencies] = defaultdict(Latencies)
        self.done: dict[str, int] = defaultdict(int)  # A `Counter` would be three times slower.
        self.events: dict[str, int] = defaultdict(int)
        self.failures: Counter[str] = Counter()
        self.not_begun = 0
        self.held_back = 0
        self.began_s = pace.begin_s
        self.ended_s = pace.begin_s

    @property
    def is_over(self) -> bool:
        """Whether an error has ended the run."""
        return self._fatal is not None

    def check(self) -> None:
        """Raise the error that has ended the run, if any has."""
        if self._fatal is not None:
            raise self._fatal

    def give_up(self, number: int, now_s: float) -> None:
        """Count the operations that the rate calls for from `number` on. The time that they missed is the run's too."""
        if self._pace.rate is not None:
            self.not_begun = max(0, min(self._pace.operations, int(self._pace.seconds * self._pace.rate)) - number)
            self.ended_s = now_s

    def ended(self, kind: str, events: int, due_s: float, now_s: float, result: object) -> None:
        """Count an operation that was due at `due_s` and has succeeded at `now_s`."""
        self.ended_s = now_s
        self.latencies[kind].add(now_s - due_s)
        self.done[kind] += 1
        self.events[kind] += events
        if self._recorder is not None:
            self._recorder.succeeded(result, now_s - due_s)

    def failed(self, error: BaseException, now_s: float) -> None:
        """Count a failure, whose time is part of the run's, or record a fatal error that ends the run."""
        self.ended_s = now_s
        if isinstance(error, RewindError) and (error.retriable or isinstance(error, OutcomeUnknown)):
            self.failures[type(error).__name__] += 1
            if self._recorder is not None:
                self._recorder.failed()
        elif self._fatal is None:
            self._fatal = error

    def outcome(self, cpu_before_s: float) -> TaskResult:
        """Return the result of the task. `cpu_before_s`: this process's CPU time when the task arrived."""
        memory_bytes, by_partition = anonymous_bytes(), self._recorder.by_partition if self._recorder else {}
        return TaskResult(
            began_s=self.began_s,
            ended_s=self.ended_s,
            cpu_s=time.process_time() - cpu_before_s,
            early_bytes=memory_bytes,
            most_bytes=memory_bytes,
            done=dict(self.done),
            events=dict(self.events),
            latencies={kind: latencies.histogram().encoded() for kind, latencies in self.latencies.items()},
            failures=dict(self.failures),
            not_begun=self.not_begun,
            held_back=self.held_back,
            by_partition={str(partition): each.counts() for partition, each in by_partition.items()},
        )


class Driver:
    """Starts operations at a given pace and records their results."""

    def __init__(self, pace: Pace, recorder: Recorder | None = None) -> None:
        self._pace = pace
        self._loop = asyncio.get_running_loop()  # Its clock is the machine's monotonic clock.
        # With a rate, an operation that is due before the end may start a little after it, because a late timer does
        # not mean overload.
        self._until_s = pace.begin_s + pace.seconds
        self._last_start_s = self._until_s if pace.rate is None else self._until_s + LATE_MAX_S
        self._in_flight = 0
        self._slot_freed: asyncio.Future[None] | None = None
        self.stats = RunStats(pace, recorder)

    async def run(self, operation: Callable[[int], Operation]) -> RunStats:
        """Start operations numbered from 0, wait until all have completed, and return the statistics."""
        # All callbacks share one context, because asyncio would otherwise copy it for each operation.
        pace, stats, ended, context = self._pace, self.stats, self._ended, copy_context()
        await self._sleep_until(pace.begin_s)
        stats.began_s = self._loop.time()
        due_times_s = None if pace.rate is None else pace.due_times_s()
        due_s = full_until_s = 0.0
        for number in range(pace.operations):
            if due_times_s is not None:
                due_s = next(due_times_s)
                if due_s >= self._until_s:
                    break
                await self._sleep_until(due_s)
            while self._in_flight >= pace.in_flight:
                await self._wait_for_one()
                full_until_s = self._loop.time()
            now_s = self._loop.time()
            if now_s >= self._last_start_s or stats.is_over:
                stats.give_up(number, now_s)
                break
            if due_times_s is None:
                due_s = now_s
            elif due_s < full_until_s:
                stats.held_back += 1
            kind, events, begin = operation(number)
            future = await begin
            self._in_flight += 1
            future.add_done_callback(partial(ended, kind, events, due_s), context=context)
        while self._in_flight:
            await self._wait_for_one()
        stats.check()
        return stats

    async def _wait_for_one(self) -> None:
        self._slot_freed = self._loop.create_future()
        await self._slot_freed

    def _ended(self, kind: str, events: int, due_s: float, future: asyncio.Future[Any]) -> None:
        self._in_flight -= 1
        if self._slot_freed is not None and not self._slot_freed.done():
            self._slot_freed.set_result(None)
        error = future.exception()
        if error is None:
            self.stats.ended(kind, events, due_s, self._loop.time(), future.result())
        else:
            self.stats.failed(error, self._loop.time())

    async def _sleep_until(self, time_s: float) -> None:
        delay_s = time_s - self._loop.time()
        if delay_s > 0:
            await asyncio.sleep(delay_s)


class ConnectionPool[Connection]:
    """Spreads a process's `in_flight` operations evenly over its connections. The driver never starts more."""

    def __init__(self, connections: Sequence[Connection], in_flight: int) -> None:
        self._free = deque(connections[slot % len(connections)] for slot in range(in_flight))

    async def start(self, operation: Callable[[Connection], Awaitable[asyncio.Future[Any]]]) -> asyncio.Future[Any]:
        """Start an operation on a connection with a free slot, and return the future of its result."""
        connection = self._free.popleft()
        future = await operation(connection)
        future.add_done_callback(lambda _: self._free.append(connection))
        return future
