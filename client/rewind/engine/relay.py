"""Waking threads whose calls have ended: one after the other, each by the one before.

Only one can have the interpreter. Woken all at once, each would take a processor, find that out, and sleep again.

The rule: nobody depends on another thread for longer than `RELAY_US`. That one may have given up waiting, or be in a
signal handler; so the engine wakes all who are left by then.
"""

from collections import deque
from operator import methodcaller
from threading import Lock

RELAY_US = 2000  # some thirty threads take so long


class Relay:
    """The locks that threads wait for, though their calls have ended. `pass_on` is for any thread."""

    def __init__(self) -> None:
        self.locks: deque[Lock] = deque()
        self._begun_us: int | None = None
        # Taken and released without a step of Python's in between, at which a signal handler could raise.
        self._releases = map(methodcaller("release"), iter(self.locks.popleft, None))

    def add(self, lock: Lock) -> None:
        """Have a lock released after those before it."""
        if not self.locks:
            self._begun_us = None
        self.locks.append(lock)

    def look(self, now_us: int) -> bool:
        """Wake the first thread, or all where that was too long ago; return whether some are left."""
        if not self.locks:
            return False
        if self._begun_us is None:
            self._begun_us = now_us
            self.pass_on()
        elif now_us >= self._begun_us + RELAY_US:
            self.wake_all()
        return bool(self.locks)

    def pass_on(self) -> bool:
        """Wake the next thread, and return whether there was one."""
        try:
            next(self._releases)
        except IndexError:
            return False
        return True

    def wake_all(self) -> None:
        """Wake all that are left."""
        while self.locks:
            self.pass_on()
