"""Ended threads: the limit on what the threads of failed calls leave open.

Such a thread may leave a connection in a `threading.local`, and its successor opens another. The old connection stays
open while the call's error is referenced, and until a garbage collection if it or the error is in a reference cycle.
So a pool lets no new thread work while more than `size` ended threads await a collection, and collects itself.

Only the garbage collector can free a cycle of the application. A full collection for every few failures would do, but
it stops the process for a time that grows with the heap. So quick collections of young objects come first, and each
thread has an *anchor*, a small cycle that shows whether they were enough. A collection that frees the anchor also frees
the garbage of the thread's calls, for three reasons. `test_failed_calls.py` has a test for each.

1. The anchor is made before the thread's first call. CPython never puts an object into an older generation than one
   that was made earlier, and it collects a generation together with all younger ones.
2. The anchor lives as long as any error of those calls, because `anchored` puts it into their tracebacks.
3. CPython clears weak references before it runs the finalizers that close connections, and runs one collection at a
   time. So once an anchor is gone, a collection of our own proves that those finalizers have ended.

What survives a full collection is frozen or still referenced, and no longer counts. So beside the pool's own threads,
`size` ended ones may hold connections, and one for each error that somebody keeps. See `kept_errors` for a worker's.
"""

import gc
import threading
import time
import weakref
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import suppress
from contextvars import ContextVar

from rewind.engine.clock import now_us

POLL_S = 0.002  # the delay in noticing that a wait is over
ATTEMPTS_MAX = 1000  # for one collection, because a finalizer in another thread's collection may hang
# A full collection stops all threads. The next waits this many times as long, so they take a third of the time at most.
COLLECTION_SPACING = 2
SLOWDOWN_MAX = 10  # A collection that takes more than so many times its CPU time was paused, or a finalizer has waited.
ENDING_MAX_S = 1.0  # A thread that takes longer to end is closing a connection whose server does not answer.


class Anchor:
    """The stand-in for all objects that one thread's calls have made."""

    cycle: Anchor | None = None


ANCHOR: ContextVar[Anchor | None] = ContextVar("rewind_anchor", default=None)  # The pool sets it for each job.


async def anchored[T](call: Awaitable[T]) -> T:
    """Await the application's code, in a job that catches its errors. Such an error keeps the thread's anchor alive.

    The code must run within `call`, also a plain function: `anchored(resolve(function()))` would run it too early. A
    job that has caught such an error must return True, for which `pools` ends its thread and calls `add_current`. Like
    all code that catches the application's errors, the job must first call `raise_if_interrupt`.
    """
    _anchor = ANCHOR.get()  # An error's traceback refers to this frame, and so to this variable.
    return await call


class EndedThreads:
    """The threads that failed calls of one worker have ended, until their objects are collected."""

    _took_us = _due_us = 0  # the length of this process's last full collection, and the earliest time of the next

    def __init__(self, size: int) -> None:
        self._size = size
        self._ending: deque[tuple[threading.Thread, Anchor]] = deque()  # They may still have their `threading.local`s.
        self._anchors: list[weakref.ref[Anchor]] = []

    def add_current(self, anchor: Anchor) -> None:
        """Count the current thread, which is about to end."""
        anchor.cycle = anchor
        self._ending.append((threading.current_thread(), anchor))

    def make_room(self, has_calls: Callable[[], object]) -> None:
        """Return when at most `size` ended threads await a collection. `has_calls`: whether any call is running."""
        if not self._is_over_limit():
            return
        # Collections of young objects are quick with any heap. But they make those of running calls older, so these
        # calls get as long to end as a full collection would take.
        end_us = now_us() + self._took_us
        while has_calls() and now_us() < end_us:
            time.sleep(POLL_S)
        for generation in 0, 1:
            if self._is_over_limit():
                _collect(generation)
        while self._is_over_limit():
            if now_us() < self._due_us:
                time.sleep(POLL_S)
            else:
                self._collect_all()

    def _is_over_limit(self) -> bool:
        with suppress(IndexError):
            while True:
                thread, anchor = self._ending.popleft()
                thread.join(ENDING_MAX_S)
                self._anchors.append(weakref.ref(anchor))
        left = [each for each in self._anchors if each()]
        if len(left) < len(self._anchors):
            _collect(0)  # Another thread's collection may have freed the anchors, but not yet closed the connections.
        self._anchors = left
        return len(left) > self._size

    def _collect_all(self) -> None:
        EndedThreads._took_us = _collect(2)
        EndedThreads._due_us = now_us() + COLLECTION_SPACING * self._took_us
        self._anchors = []


def _collect(generation: int) -> int:
    """Collect garbage, and return how long that took. Return 0 if another thread's collection prevents all attempts."""
    for _ in range(ATTEMPTS_MAX):
        began_us, cpu_s, probe = now_us(), time.thread_time(), Anchor()
        probe.cycle, is_left = probe, weakref.ref(probe)
        del probe
        gc.collect(generation)
        if not is_left():
            return min(now_us() - began_us, int(SLOWDOWN_MAX * (time.thread_time() - cpu_s) * 1e6))
        time.sleep(POLL_S)
    return 0
