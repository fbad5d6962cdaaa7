"""Stopping a projection within ten seconds, beside the one call of the application's function that is running.

- No batch begins after the stop. The running one ends after `BATCH_S`, at the end of an append. If that has not come
  within `FINISH_S` of the stop, the batch is rolled back.
- A database's driver may wait for ever. So a second thread or task watches the runner, and *gives up* `STUCK_S` after
  the stop or the function's return: it shuts the runner's connection down, and leaves the runner behind.
- The blocking `run` cannot be left behind, because it is in its caller's thread. So it lets another thread try the
  database before each start. Only an attempt to connect at the very beginning of an outage lasts for the driver's time.
"""

import asyncio
import math
import threading
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager, suppress
from contextvars import copy_context
from os import getpid
from typing import Any

from rewind.app.base.background import Worker
from rewind.app.base.logs import log
from rewind.app.base.runtimes import Asyncio, now_s, run_in_own_thread
from rewind.app.projections.checkpoints.base import StoppedError
from rewind.app.projections.checkpoints.batches import Batch, append_ends
from rewind.app.projections.checkpoints.drivers import disconnect
from rewind.engine.cancellation import cancel_all
from rewind.engine.clock import time_limit_s
from rewind.events import Event
from rewind_cluster.util.interruptible import InterruptibleFuture

BATCH_S = 1.0  # A commit costs little beside this, and those who wait for the batch or its locks hardly notice.
CLAIM_S = 0.25  # the same for parallel runners, which divide the work more evenly in short batches
FINISH_S = 3.0
STUCK_S = 5.0  # longer than a request to the cluster or a wait for a lock, which end by themselves
WATCH_S = 0.5  # With `FINISH_S` and `STUCK_S`, a stop takes 8.5 s at most.


class Stop:
    """The stop of one run of a worker. Without a worker, as in `catch_up`, it never comes."""

    def __init__(self, worker: Worker | None = None) -> None:
        self._worker = worker
        self._pid = getpid()
        self._returned_s = -math.inf  # when the application's function has returned; infinity while it runs
        self.has_given_up = False  # This lasts, although the worker may be started again.

    @property
    def is_run(self) -> bool:
        """Whether it belongs to a running worker."""
        return self._worker is not None

    @property
    def _requested_s(self) -> float:
        return -math.inf if self.has_given_up else self._worker.stop_s if self._worker else math.inf

    @property
    def is_requested(self) -> bool:
        """Whether the run must end."""
        return self._requested_s < math.inf

    def check(self, grace_s: float = 0) -> None:
        """Raise `StoppedError` if the stop was requested at least so long ago."""
        if now_s() >= self._requested_s + grace_s:
            raise StoppedError

    @contextmanager
    def in_function(self) -> Iterator[None]:
        """Let the application's functions take their time."""
        if self.has_given_up:
            raise StoppedError
        self._returned_s = math.inf
        try:
            yield
        finally:
            self._returned_s = now_s()

    def _gives_up(self, runner: object) -> bool:
        """Give up on a thread or task if it is stuck, and return whether it is."""
        assert self._worker
        if now_s() < max(self._requested_s, self._returned_s) + STUCK_S or getpid() != self._pid:
            return False
        self.has_given_up = True
        log.warning("%r stops without waiting for its database, which has not answered in time", self._worker.name)
        disconnect(runner)
        return True

    @contextmanager
    def watching_caller(self) -> Iterator[None]:
        """Shut this thread's connection down if it keeps the `with` block from ending."""
        runner, has_ended = threading.current_thread(), InterruptibleFuture[None]()

        def watch() -> None:
            while not (has_ended.completes_within(WATCH_S) or self.has_given_up or self._gives_up(runner)):
                pass

        threading.Thread(target=watch, name="rewind-app", daemon=True).start()
        try:
            yield
        finally:
            has_ended.set_result(None)

    async def run_aside(self, work: Callable[[], Coroutine[Any, Any, object]]) -> None:
        """Do work in another thread or task, or leave that behind with `StoppedError` if it is stuck."""
        assert self._worker
        if isinstance(self._worker.runtime, Asyncio):
            await self._run_in_task(work)
        else:
            self._run_in_thread(work, f"rewind {self._worker.name}")

    def _run_in_thread(self, work: Callable[[], Coroutine[Any, Any, object]], name: str) -> None:
        has_ended, errors = InterruptibleFuture[None](), list[BaseException]()

        def run() -> None:
            try:
                run_in_own_thread(work())
            except BaseException as error:  # noqa: BLE001 - raised in the caller's thread
                errors.append(error)
            has_ended.set_result(None)

        (thread := threading.Thread(target=run, name=name, daemon=True, context=copy_context())).start()
        while not has_ended.completes_within(WATCH_S):
            if self.has_given_up or self._gives_up(thread):
                raise StoppedError
        if errors:
            raise errors.pop()

    async def _run_in_task(self, work: Callable[[], Coroutine[Any, Any, object]]) -> None:
        task = asyncio.create_task(work())
        try:
            while not task.done():
                if self._gives_up(task):
                    task.add_done_callback(lambda done: done.cancelled() or done.exception())  # Nobody awaits it.
                    task.cancel()
                    raise StoppedError
                with suppress(TimeoutError):
                    async with time_limit_s(WATCH_S):
                        await asyncio.wait([task])
        except asyncio.CancelledError:
            await cancel_all([task])
            raise
        try:
            task.result()
        finally:
            del task  # avoids a reference cycle through the error's traceback


class PacedEvents(list[Event]):
    """The events of one transaction. Afterwards it has those that were applied.

    `is_one_by_one`: they have failed in bulk, and are repeated to find the event that is to blame.
    """

    def __init__(self, batch: Batch, stop: Stop, *, is_one_by_one: bool) -> None:
        super().__init__(batch.events)
        self._limit_s = BATCH_S if batch.claim is None else CLAIM_S
        self.stop, self.is_one_by_one = stop, is_one_by_one

    def in_time(self) -> Iterator[Event]:
        """Yield the events until the first end of an append after the batch's time, and drop the others."""
        end_s, ends = now_s() + self._limit_s, None
        for index, event in enumerate(self):
            if now_s() >= end_s:
                if index in (ends := ends or append_ends(self)):
                    del self[index:]
                    return
                self.stop.check(FINISH_S)
            yield event
