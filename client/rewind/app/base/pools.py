"""Pools of threads and of tasks, which run jobs in the order of their submission. One caller drives a pool.

After a job has failed, no further job begins, and `wait` raises that failure. A job that returns True has caught a
failure of the application's code. That failure may have left a `threading.local` unusable, such as a session of
SQLAlchemy, so the job's thread runs no further job. `ended_threads` limits what such threads leave open, for which
the job must await the application's code through `anchored`.
"""

import asyncio
import contextvars
import queue
import threading
from collections import deque
from collections.abc import Callable, Coroutine
from os import getpid
from typing import Any

from rewind.app.base.ended_threads import ANCHOR, Anchor, EndedThreads
from rewind.engine.cancellation import cancel_all, wait_for_all
from rewind.engine.ownership import rest_if_copied
from rewind_cluster.util.interruptible import InterruptibleCondition, join

Job = Callable[[], Coroutine[Any, Any, object]]

IDLE_S = 5.0  # An idle thread ends by itself, so it keeps no process alive if an interrupt has prevented `close`.


class Threads:
    """Up to `size` threads, which `run` the jobs. A signal handler may raise anywhere in the calling thread.

    A `ThreadPoolExecutor` is not safe against that, and refuses all work once the main thread has ended.
    A worker that uses one pool after another gives them all the same `ended`.
    """

    def __init__(
        self, size: int, run: Callable[[Coroutine[Any, Any, object]], object], ended: EndedThreads | None = None
    ) -> None:
        self._size, self._run, self._pid = size, run, getpid()
        self._ended = ended or EndedThreads(size + 1)  # With 1 alone, every fourth failure needs a full collection.
        self._admission = threading.Lock()  # New threads wait here while one of them makes room.
        self._jobs: queue.SimpleQueue[Job | None] = queue.SimpleQueue()  # None ends the threads.
        self._changed = InterruptibleCondition(threading.RLock())
        self._threads: set[threading.Thread] = set()
        self._pending = self._running = 0  # the jobs that have not ended, and those of them that have begun
        self._awaited = 0  # The caller waits for this number of pending jobs.
        self._error: BaseException | None = None
        self._is_closed = False

    def submit(self, job: Job) -> None:
        """Begin a job, or queue it until the pool has room."""
        with self._changed:
            self._pending += 1
            self._jobs.put(job)
            if len(self._threads) >= min(self._size, self._pending):
                return
            self._threads.add(thread := threading.Thread(target=self._serve, name="rewind-app"))
        thread.start()

    def _serve(self) -> None:
        with self._admission:
            self._ended.make_room(lambda: self._running)
        must_end, anchor = False, None
        while not must_end and (job := self._next_job()):
            anchor = anchor or Anchor()  # It must be older than the objects of all jobs, and should be no older.
            try:  # One job's context variables must not reach the next job.
                must_end = contextvars.Context().run(self._run_job, job, anchor) is True
            except BaseException as error:  # noqa: BLE001 - raised in the caller's thread
                self._error = self._error or error
            del job  # An idle thread must not keep an event.
            if must_end:
                self._ended.add_current(anchor)
            with self._changed:
                self._pending -= 1
                self._running -= 1
                if must_end and not self._is_closed:
                    self._replace_thread()
                if self._pending <= self._awaited or self._error or self._is_closed:
                    self._changed.notify_all()

    def _run_job(self, job: Job, anchor: Anchor) -> object:
        ANCHOR.set(anchor)
        return self._run(job())

    def _replace_thread(self) -> None:
        """Remove the current thread, and start another if a job needs one. Call it with the lock held."""
        self._threads.remove(threading.current_thread())
        if len(self._threads) < self._pending:
            thread = threading.Thread(target=self._serve, name="rewind-app")
            try:
                thread.start()
            except RuntimeError as error:  # Otherwise `wait` would wait for a job that no thread takes.
                self._error = self._error or error
            else:
                self._threads.add(thread)

    def _next_job(self) -> Job | None:
        while True:
            try:
                job = self._jobs.get(timeout=IDLE_S)
            except queue.Empty:
                job = None
            rest_if_copied(self._pid)
            with self._changed:
                if self._is_closed or self._error:
                    self._jobs.put(None)  # for the next thread
                    return None
                if job:
                    self._running += 1
                    return job
                if self._jobs.empty():
                    self._threads.remove(threading.current_thread())
                    return None

    async def wait(self, most: int = 0) -> int:
        """Wait until at most `most` jobs are pending, and return how many are.

        If a job has failed, its error is raised once the other running jobs have ended.
        """
        with self._changed:
            self._awaited = most
            self._changed.wait_for(lambda: not self._running if self._error else self._pending <= most)
            if self._error:
                raise self._error
            return self._pending

    async def close(self, grace_s: float = 0) -> None:
        """Begin no further job, and wait for the running ones for `grace_s` at most."""
        with self._changed:
            self._is_closed = True
            self._jobs.put(None)
            is_idle = self._changed.wait_for(lambda: not self._running, grace_s)
        for thread in self._threads if is_idle else ():
            if thread.is_alive():
                join(thread)


class Tasks:
    """Up to `size` tasks, which run the jobs.

    When a child of a `TaskGroup` fails, the group may swallow a cancellation of the calling task, or leave one pending.
    This pool does neither.
    """

    def __init__(self, size: int) -> None:
        self._size = size
        self._jobs: deque[Job] = deque()
        self._running: set[asyncio.Task[object]] = set()
        self._changed = asyncio.Event()
        self._failed: asyncio.Task[object] | None = None

    def submit(self, job: Job) -> None:
        """Begin a job, or queue it until the pool has room."""
        self._jobs.append(job)
        self._begin_next()

    def _begin_next(self) -> None:
        if self._jobs and len(self._running) < self._size and not self._failed:
            self._running.add(task := asyncio.create_task(self._jobs.popleft()()))
            task.add_done_callback(self._note_end)

    def _note_end(self, task: asyncio.Task[object]) -> None:
        self._running.remove(task)
        if task.cancelled() or task.exception():
            self._failed = self._failed or task
        self._begin_next()
        if not self._jobs or self._failed:
            self._changed.set()

    async def wait(self, most: int = 0) -> int:
        """Wait until at most `most` jobs are pending, and return how many are. A job's failure is raised at once."""
        while not self._failed and (self._jobs or len(self._running) > most):
            self._changed.clear()
            await self._changed.wait()
        if self._failed:
            self._failed.result()
        return len(self._running)

    async def close(self, grace_s: float = 0) -> None:
        """Begin no further job, and cancel those that still run after `grace_s`."""
        self._jobs.clear()
        try:
            if self._running and grace_s:
                await wait_for_all(self._running, int(grace_s * 1e6))
        finally:
            await cancel_all(list(self._running))


Pool = Threads | Tasks
