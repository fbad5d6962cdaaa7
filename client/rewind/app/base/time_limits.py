"""Time limits for calls that have none of their own, such as a driver's attempt to connect."""

import asyncio
import contextvars
import threading
from collections.abc import Callable, Coroutine
from concurrent.futures import Future
from contextlib import suppress
from typing import Any

from rewind.app.base.runtimes import Asyncio, Runtime, run_in_own_thread
from rewind.engine.clock import time_limit_s
from rewind.errors import DeadlineExceeded
from rewind_cluster.util.interruptible import InterruptibleFuture

OVERDUE_MAX = 32  # Each overdue call holds a thread and a connection, so such calls must not pile up during an outage.


class TimeLimits:
    """Runs work in a thread of its own, or a task with `Asyncio`, which the caller leaves behind at the deadline."""

    def __init__(self, runtime: Runtime | None) -> None:
        self._is_asyncio = isinstance(runtime, Asyncio)
        self._overdue: set[object] = set()

    async def run[T](self, work: Callable[[], Coroutine[Any, Any, T]], timeout_s: float, whom: str) -> T:
        """Return the result of `work()`, or raise a `DeadlineExceeded` that names `whom` it has waited for."""
        if len(self._overdue) >= OVERDUE_MAX:
            raise DeadlineExceeded(f"{whom} was not asked, because {OVERDUE_MAX} earlier calls still wait")
        result = await _in_task(work, timeout_s) if self._is_asyncio else _in_thread(work, timeout_s)
        if result.done():
            try:
                return result.result()
            finally:
                del result  # avoids a reference cycle, which would keep what the error's frames have open
        self._overdue.add(result)
        result.add_done_callback(self._overdue.discard)
        raise DeadlineExceeded(f"{whom} has not answered in time")


def _in_thread[T](work: Callable[[], Coroutine[Any, Any, T]], timeout_s: float) -> Future[T]:
    result: InterruptibleFuture[T] = InterruptibleFuture()

    def run(futures: list[Future[T]]) -> None:
        try:
            futures[0].set_result(run_in_own_thread(work()))
        except BaseException as error:  # noqa: BLE001 - raised in the caller's thread
            futures.pop().set_exception(error)  # The error's traceback has this frame, which must not keep the future.

    # An executor's threads would keep the process from exiting.
    threading.Thread(
        target=contextvars.copy_context().run, args=[run, [result]], name="rewind-app", daemon=True
    ).start()
    result.completes_within(timeout_s)
    return result


async def _in_task[T](work: Callable[[], Coroutine[Any, Any, T]], timeout_s: float) -> asyncio.Task[T]:
    task = asyncio.create_task(work())
    task.add_done_callback(lambda _: task.cancelled() or task.exception())  # Otherwise asyncio logs a late error.
    try:
        with suppress(TimeoutError):
            async with time_limit_s(timeout_s):
                await asyncio.wait([task])
    finally:
        task.cancel()  # Not awaited, because a driver may need its server in order to cancel.
    return task
