"""Who waits for a store, and how many may: whatever breaks inside, each of them is told an end.

A call is written down here, apart from the core, from when the core is given it until its future was told, a consumer
for as long as anybody holds it. A core that has broken is asked nothing more: what it was given and may have sent has
an unknown outcome.

Past so many appends under way a caller waits until some have ended, so that no queue grows with the load.
"""

import asyncio
import logging
from collections.abc import Iterable
from concurrent import futures
from typing import Protocol
from weakref import WeakSet

from rewind.core.append import Append
from rewind.core.requests import Call, Request, RequestKind
from rewind.engine.relay import Relay
from rewind.errors import Closed, OutcomeUnknown, Overloaded, RewindError

APPENDS_MAX = 16_384  # 16 partitions with a full window each
APPEND_BYTES_MAX = 64 * 1024 * 1024  # one append may be of 8 MiB

logger = logging.getLogger("rewind.client")


class InFlightLimit:
    """Counts the appends under way.

    Threads that enter hold a lock; the one that runs the core needs none to take off, for it alone writes `_left`.
    """

    def __init__(self) -> None:
        self._entered = self._entered_bytes = 0  # since the start …
        self._left = self._left_bytes = 0  # … and those of them that have ended

    def enter(self, append: Append) -> bool:
        """Count an append that begins, or return False where there is no room for it."""
        if self._entered - self._left >= APPENDS_MAX or self._entered_bytes - self._left_bytes >= APPEND_BYTES_MAX:
            return False
        self._entered += 1
        self._entered_bytes += append.size
        return True

    def leave(self, ended: Iterable[Call]) -> bool:
        """Take off the appends among the calls that ended, and return whether there were any."""
        left_before = self._left
        for call in ended:
            if type(call) is Append:
                self._left += 1
                self._left_bytes += call.size
        return self._left > left_before

    def overloaded(self, append: Append) -> Overloaded:
        """Return the error of an append that found no room in time."""
        appends, size = self._entered - self._left, self._entered_bytes - self._left_bytes
        return Overloaded(
            f"{append.what()}: {appends} appends of {size} bytes are under way in this store, which is "
            "the limit; nothing was written: try again, more slowly"
        )


class Consumer(Protocol):
    """Who waits for events or deliveries."""

    def end(self, error: RewindError | None) -> None:
        """Take in that nothing comes any more. More than once does no harm: the first counts."""


class PendingCalls:
    """The calls and consumers of one core. The shell changes them where it runs the core, or under its lock.

    Each call that the core is given next is added to `calls`.
    """

    def __init__(self) -> None:
        self.calls: set[Call] = set()
        self.relay = Relay()
        self._consumers: WeakSet[Consumer] = WeakSet()

    @property
    def consumer_count(self) -> int:
        """How many subscriptions and groups are still referenced, closed ones included."""
        return len(self._consumers)

    def watch_over(self, consumer: Consumer) -> None:
        """Take in a consumer."""
        self._consumers.add(consumer)

    def tell(self, ended: Iterable[Call]) -> None:
        """Tell who waits for calls that they ended, and their futures how."""
        for call in ended:
            self.calls.discard(call)
            try:
                if call.trace is not None:
                    call.end_trace(call.error)
            finally:
                if call.told is not None:
                    self.relay.add(call.told)
                else:
                    if self.relay.locks:
                        self.relay.wake_all()  # a callback may take long, or wait for one of them
                    _tell_future(call)

    def end_all(self, why: str) -> None:
        """Tell everybody who is left that the store has ended."""
        for call in list(self.calls):
            call.error = _unanswered(call, why)
            try:
                self.tell([call])
            except Exception:
                logger.exception("%s: could not be told its end in good order", call.what())
        self.end_consumers(why)

    def end_consumers(self, why: str) -> None:
        """End all subscriptions and groups with `Closed`."""
        for consumer in list(self._consumers):
            try:
                consumer.end(Closed(why))
            except Exception:
                logger.exception("a consumer could not be told its end")


def _tell_future(call: Call) -> None:
    try:
        if call.error is None:
            call.future.set_result(call.result)
        else:
            call.future.set_exception(call.error)
    except (asyncio.InvalidStateError, futures.InvalidStateError):
        pass  # its task was cancelled, or somebody else has completed it; what it began goes on


def _unanswered(call: Call, why: str) -> RewindError:
    if isinstance(call, Append) or (isinstance(call, Request) and call.kind is RequestKind.WRITE):
        parts = call.parts if isinstance(call, Append) else ()
        return OutcomeUnknown(f"{call.what()}: {why}; it may have taken effect: look, then try again", parts)
    return Closed(f"{call.what()}: {why}")
