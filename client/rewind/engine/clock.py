"""The client's clock, and event loop timers that follow it.

Applications' tests freeze time by replacing `time.monotonic`, for some threads and not for others. Deadlines, retries
and heartbeats must go on, so the client reads a clock that such tools leave alone. An event loop's timers stand still
with `time.monotonic`, so threads run the timers while it is replaced.
"""

import asyncio
import threading
import time
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from functools import partial
from types import BuiltinFunctionType

# Windows has no `clock_gettime_ns`. There a `partial` hides `time.monotonic_ns` from freezegun, which would replace the
# bare function in this module's globals.
now_ns = (
    partial(time.clock_gettime_ns, time.CLOCK_MONOTONIC)
    if hasattr(time, "clock_gettime_ns")
    else partial(time.monotonic_ns)
)


def now_us() -> int:
    """Return the time of the system's monotonic clock."""
    return now_ns() // 1000


def is_patched() -> bool:
    """Return whether `time.monotonic`, which event loops read, has been replaced."""
    return type(time.monotonic) is not BuiltinFunctionType


class ThreadTimer:
    """Calls back on an event loop after a delay that a thread measures."""

    def __init__(self, loop: asyncio.AbstractEventLoop, delay_s: float, callback: Callable[[], object]) -> None:
        self._loop = loop
        self._callback = callback
        self._timer = threading.Timer(delay_s, self._expire)
        self._timer.daemon = True
        self._cancelled = False
        self._timer.start()

    def cancel(self) -> None:
        """Cancel the callback. Call this on the event loop."""
        self._cancelled = True
        self._timer.cancel()

    def _expire(self) -> None:
        with suppress(RuntimeError):  # the loop has ended
            self._loop.call_soon_threadsafe(lambda: self._cancelled or self._callback())


Timer = asyncio.TimerHandle | ThreadTimer


def call_later(loop: asyncio.AbstractEventLoop, delay_us: int, callback: Callable[[], object]) -> Timer:
    """Do what `loop.call_later` does, also in frozen time."""
    delay_s = max(0, delay_us) / 1e6
    return ThreadTimer(loop, delay_s, callback) if is_patched() else loop.call_later(delay_s, callback)


@asynccontextmanager
async def time_limit(limit_us: int | None) -> AsyncIterator[None]:
    """Do what `asyncio.timeout` does, also in frozen time: raise `TimeoutError` after `limit_us`, unless None."""
    loop = asyncio.get_running_loop()
    async with asyncio.timeout(None) as timeout:
        timer = None if limit_us is None else call_later(loop, limit_us, lambda: timeout.reschedule(loop.time()))
        try:
            yield
        finally:
            if timer is not None:
                timer.cancel()


def time_limit_s(limit_s: float | None) -> AbstractAsyncContextManager[None]:
    """Return a `time_limit` in seconds."""
    return time_limit(None if limit_s is None else int(limit_s * 1e6))


async def sleep(delay_us: int) -> None:
    """Do what `asyncio.sleep` does, also in frozen time."""
    has_passed = asyncio.Event()
    timer = call_later(asyncio.get_running_loop(), delay_us, has_passed.set)
    try:
        await has_passed.wait()
    finally:
        timer.cancel()
