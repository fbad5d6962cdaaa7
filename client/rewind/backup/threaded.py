"""A backup's `Runtime` with real I/O: requests use a blocking store's engine, and repository calls run on threads."""

import os  # noqa: TID251 - this module is the real runtime
import time  # noqa: TID251 - likewise
from collections.abc import Callable
from concurrent.futures import Future
from typing import Any

from rewind.core.base.requests import Request
from rewind.engine.clock import now_us
from rewind.engine.thread import Engine
from rewind_cluster.util.interruptible import InterruptibleFuture, start_in_thread, wait_for_all

CLOSE_TIMEOUT_S = 5.0  # A write that takes longer is abandoned, which is safe because files are written atomically.


class ThreadedRuntime:
    """A `Runtime` with real clocks. `engine` is None for a command that contacts no node."""

    def __init__(self, engine: Engine | None = None) -> None:
        self._engine = engine
        self._calls: list[InterruptibleFuture[Any]] = []

    def send(self, request: Request) -> Future[Any]:
        """Start a request to the cluster."""
        assert self._engine is not None
        self._engine.check_open()
        return self._engine.start(request)

    def call[T](self, function: Callable[[], T]) -> Future[T]:
        """Start a function on a daemon thread, so that a repository that hangs cannot keep the program from exiting."""
        future = start_in_thread(function, "rewind-backup")
        self._calls = [*(call for call in self._calls if not call.done()), future]
        return future

    def wall_us(self) -> int:
        """Return the wall clock."""
        return time.time_ns() // 1000

    def monotonic_us(self) -> int:
        """Return the monotonic clock."""
        return now_us()

    def random_bytes(self, count: int) -> bytes:
        """Return bytes from the operating system's random source."""
        return os.urandom(count)

    def close(self) -> None:
        """Wait briefly for the repository calls in progress."""
        wait_for_all(self._calls, CLOSE_TIMEOUT_S)
