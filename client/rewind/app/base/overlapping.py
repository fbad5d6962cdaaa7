"""Runtimes for many jobs in one thread, whose requests are in flight together."""

import asyncio
import types
from collections import deque
from collections.abc import Callable, Generator, Sequence
from typing import Any, cast

from rewind.aio.store import AsyncStore
from rewind.app.base.pools import Job, Tasks
from rewind.app.base.runtimes import Asyncio, Blocking, Reader, Runtime, now_s
from rewind.blocking.store import Store
from rewind.events import AppendResult, Event, NewEvent

LOCK_WAIT_S = 0.001  # Another job may hold what the lock's holder waits for, so a job blocks the thread only briefly.
ITERATION_S = 0.02  # Jobs occupy an event loop for about this long before it may send and receive.


@types.coroutine
def _next_turn() -> Generator[None]:
    yield


class InTurns(Blocking):
    """A blocking client for jobs that take turns. A job's turn ends when it has sent a request, or must wait."""

    async def run_all(self, jobs: Sequence[Job]) -> None:
        """Run jobs until all have ended, or one raises."""
        waiting = deque(job() for job in jobs)
        try:
            while waiting:
                try:
                    waiting[0].send(None)
                    waiting.rotate(-1)
                except StopIteration:
                    del waiting[0]
        finally:
            for coroutine in waiting:
                coroutine.close()

    async def acquire(self, lock: Any, timeout_s: float) -> bool:
        """Acquire a lock, or return False, usually before the timeout."""
        if await super().acquire(lock, 0):
            return True
        await _next_turn()
        return await super().acquire(lock, min(timeout_s, LOCK_WAIT_S))

    async def sleep(self, seconds: float) -> None:
        """Pause the job, while the others go on."""
        end_s = now_s() + seconds
        while (left_s := end_s - now_s()) > 0:
            await super().sleep(min(left_s, LOCK_WAIT_S))
            await _next_turn()

    async def consume(self, reader: Reader, take: Callable[[Event], object]) -> None:
        """Pass a reader's events to `take`, until that returns true. The reader has sent its first request."""
        await _next_turn()
        await super().consume(reader, take)

    async def append(self, stream: str, events: list[NewEvent], expected: int, timeout_s: float) -> AppendResult:
        """Append to one stream."""
        future = cast("Store", self.store).submit(stream, events, expected, timeout=timeout_s)
        await _next_turn()
        return future.result()


class InTasks(Asyncio):
    """An asyncio client for jobs that wake together. Their slow decisions must not keep each other's appends unsent."""

    _iteration_s = 0.0  # when the event loop last began an iteration, as far as the jobs know

    async def run_all(self, jobs: Sequence[Job]) -> None:
        """Run jobs until all have ended, or one raises."""
        pool = Tasks(len(jobs))
        try:
            for job in jobs:
                pool.submit(job)
            await pool.wait()
        finally:
            await pool.close()

    async def acquire(self, lock: Any, timeout_s: float) -> bool:
        """Acquire a lock, and return False on timeout."""
        await self._let_loop_run()
        return await super().acquire(lock, timeout_s)

    async def consume(self, reader: Reader, take: Callable[[Event], object]) -> None:
        """Pass a reader's events to `take`, until that returns true."""
        await super().consume(reader, take)
        await self._let_loop_run()

    async def _let_loop_run(self) -> None:
        while now_s() > self._iteration_s + ITERATION_S:
            asyncio.get_running_loop().call_soon(self._note_iteration, self._iteration_s)
            await asyncio.sleep(0)

    def _note_iteration(self, last_s: float) -> None:
        if self._iteration_s == last_s:  # Only the first job that has waited notes it.
            self._iteration_s = now_s()


def overlapping(runtime: Runtime) -> InTurns | InTasks:
    """Return the runtime for a bulk job on another runtime's store."""
    store = runtime.store
    return InTurns(cast("Store", store)) if isinstance(runtime, Blocking) else InTasks(cast("AsyncStore", store))
