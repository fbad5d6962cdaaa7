"""Orders: appends that calling threads leave to the engine to make, so that each thread runs as briefly as can be.

Threads run in turn, each on another core with cold caches; the engine makes all their appends in one warm loop.

A thread that is woken while the one before it runs only sleeps again, for the interpreter. So while all threads order
in tight loops, each wakes the next with its next order, not before. Where a loop ends, the others wait for `RELAY_US`.
"""

from collections.abc import Callable, Iterable
from threading import Lock
from typing import Any

from msgspec import Struct

from rewind.core.append import Append
from rewind.core.requests import Call

PROMPT_US = 120  # that a thread takes from one order to the next in a tight loop
PROMPT_ROUNDS = 12  # in a row, until loops count as tight: one round in so many may be held up


class Order(Struct):
    """An append to `make` of `source`, for a thread that waits for `told`. `made`: it, or why there is none."""

    make: Callable[[Any], Append]
    source: object
    thread: int
    told: Lock
    made: Append | BaseException | None = None

    def refuse(self, error: BaseException) -> None:
        """End without an append."""
        self.made = error
        self.told.release()

    def take_error(self) -> BaseException:
        """Return why it has failed, and let go of that: the error's traceback will keep this order."""
        made, self.made = self.made, None
        error = made.error if isinstance(made, Append) else made
        assert error is not None
        return error


class Loops:
    """Finds out, on the engine's thread, whether all threads come straight back with their next orders."""

    def __init__(self) -> None:
        self.are_tight = False
        self.threads: dict[Call, int] = {}  # of the orders under way
        self._away: set[int] = set()  # threads whose orders ended last
        self._due_us = 0  # when they should all be back
        self._rounds = 0

    def began(self, call: Call, thread: int, now_us: int) -> None:
        """Take in a thread's order."""
        self.threads[call] = thread
        if now_us <= self._due_us:
            self._away.discard(thread)

    def ended(self, calls: Iterable[Call], now_us: int) -> None:
        """Take in calls that have ended, before their threads are woken."""
        if ended := {self.threads.pop(call) for call in calls if call in self.threads}:
            self._rounds = 0 if self._away else self._rounds + 1
            self.are_tight = self._rounds > PROMPT_ROUNDS
            self._away, self._due_us = ended, now_us + (len(ended) + 1) * PROMPT_US
