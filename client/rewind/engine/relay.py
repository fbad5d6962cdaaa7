"""Chained wake-up of the threads whose calls have completed: each thread wakes the next.

Only one thread can hold the GIL. If all were woken at once, each would get a CPU, find the GIL taken, and sleep again.

No thread depends on another for longer than `RELAY_US`, because the other may have stopped waiting or be in a signal
handler. After that time the engine wakes all that are left.
"""

from collections import deque
from operator import methodcaller
from threading import Lock

RELAY_US = 2000  # enough for about thirty threads


class Relay:
    """The locks of threads that still wait although their calls have completed.

    The I/O thread calls `add` for each completed call, and `advance` in each iteration. A thread that has been woken
    calls `wake_next`, which is thread-safe.
    """

    def __init__(self) -> None:
        self.locks: deque[Lock] = deque()
        self._begun_us: int | None = None  # when the first thread of the current chain was woken
        # Each `next` pops a lock and releases it in C. In Python, a signal handler could raise between the two steps.
        self._releases = map(methodcaller("release"), iter(self.locks.popleft, None))

    def add(self, lock: Lock) -> None:
        """Have a lock released after those before it."""
        if not self.locks:
            self._begun_us = None
        self.locks.append(lock)

    def advance(self, now_us: int) -> bool:
        """Wake the first thread, or all once `RELAY_US` has passed; return whether some are left."""
        if not self.locks:
            return False
        if self._begun_us is None:
            self._begun_us = now_us
            self.wake_next()
        elif now_us >= self._begun_us + RELAY_US:
            self.wake_all()
        return bool(self.locks)

    def wake_next(self) -> bool:
        """Wake the next thread, and return whether there was one."""
        if not self.locks:
            return False
        try:
            next(self._releases)
        except IndexError:  # another thread has taken the last lock
            return False
        return True

    def wake_all(self) -> None:
        """Wake all that are left."""
        while self.locks:
            self.wake_next()
