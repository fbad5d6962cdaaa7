"""The deadlines of threads that wait for a blocking client.

The I/O thread normally completes each call by its deadline, with the most precise error. But it can be stuck in a
callback, or in a log handler whose lock the caller holds. So each caller also watches its own deadline, and gives up
shortly after it with a conservative error: a write then has an unknown outcome.
"""

import logging
import weakref
from collections.abc import Callable
from concurrent.futures import Future, InvalidStateError
from contextlib import suppress
from os import getpid
from typing import Any

from rewind.core.appends.append import Append
from rewind.core.appends.in_doubt import with_advice
from rewind.core.base.requests import Call, Request, RequestKind
from rewind.engine.clock import now_us
from rewind.engine.ownership import fork_error
from rewind.errors import DeadlineExceeded, OutcomeUnknown, RewindError, Unavailable
from rewind_cluster.util.interruptible import InterruptibleFuture

# Callers wait this long past a deadline, because on a busy machine the I/O thread can be tenths of a second late.
GRACE_US = 750_000
STUCK = "the client's I/O thread does not respond: does a callback or a log handler block it?"

logger = logging.getLogger("rewind.client")


class Watchdog:
    """Times out calls that the I/O thread has not completed. `withdraw` makes that thread drop a call later."""

    __slots__ = ("grace_until_us", "pid", "withdraw")

    def __init__(self, withdraw: Callable[[Call], None]) -> None:
        self.withdraw = withdraw
        self.pid = getpid()
        self.grace_until_us = 0  # the I/O thread clears it in each iteration

    def grace_s(self) -> float:
        """Return how much longer to wait for a call whose deadline has passed.

        The grace period begins when the first caller notices, because the whole process may have been suspended.
        """
        time_us = now_us()
        until_us = self.grace_until_us = self.grace_until_us or time_us + GRACE_US
        return max(0, until_us - time_us) / 1e6

    def give_up[Result](self, call: Call[Result]) -> Result:
        """Return an overdue call's result or raise its error. If it has neither, withdraw it and raise a timeout."""
        if call.error is not None:
            raise call.error
        if call.result is not None:
            result: Result = call.result
            return result
        self.withdraw(call)
        raise _timeout_error(call)


def _timeout_error(call: Call) -> RewindError:
    text = f"{call.describe()}: no answer within {call.timeout_us / 1e6:g} s ({STUCK})"
    if isinstance(call, Append):
        return with_advice(call, text, is_probed=True)
    assert isinstance(call, Request)
    if call.kind is RequestKind.WRITE:
        return OutcomeUnknown(f"{text}; it may have taken effect: check, then try again")
    return DeadlineExceeded(text) if call.kind is RequestKind.READ else Unavailable(text)


def _log_unretrieved(pid: int, error: str) -> None:
    if pid == getpid():
        logger.error("a submitted append has failed, and nobody has looked at its future: %s", error)


class CallFuture(InterruptibleFuture[Any]):
    """The future of a call. It cannot be cancelled, because the request may already have been sent.

    `result` and `exception` return by the call's deadline, whatever the I/O thread does. As in asyncio, the error of an
    append that neither has returned is logged when the future is collected, or at the exit.
    """

    call: Call | None  # None once the call has completed
    deadline_us: int
    watchdog: Watchdog
    _value: Any = None  # the result, once it can be read without the future's lock
    _log_error: weakref.finalize[..., CallFuture] | None = None

    def cancel(self) -> bool:
        """Return False."""
        return False

    def running(self) -> bool:
        """Return whether the call is still in flight."""
        return not self.done()

    def set_result(self, result: Any) -> None:
        """Complete the future."""
        self.call = None
        Future.set_result(self, result)
        self._value = result

    def set_exception(self, exception: BaseException | None) -> None:
        """Complete the future with an error."""
        call, self.call = self.call, None
        if isinstance(call, Append) and not self.done():
            self._log_error = weakref.finalize(
                self, _log_unretrieved, getpid(), f"{type(exception).__name__}: {exception}"
            )
        Future.set_exception(self, exception)

    def result(self, timeout: float | None = None) -> Any:
        """Return the call's result, or raise its error."""
        if self._value is not None:
            return self._value
        try:
            return Future.result(self, timeout if self.call is None else self._wait(timeout))
        finally:
            self._mark_retrieved()
            del self  # avoids a reference cycle through the error's traceback

    def exception(self, timeout: float | None = None) -> BaseException | None:
        """Return the call's error, None if it has succeeded."""
        error = Future.exception(self, timeout if self.call is None else self._wait(timeout))
        self._mark_retrieved()
        return error

    def _mark_retrieved(self) -> None:
        if self._log_error and self.done():
            self._log_error.detach()

    def _wait(self, timeout_s: float | None) -> float | None:
        """Wait for the call's deadline and then for the grace period, and give up on the call after both.

        Returns the timeout that the caller must pass on to `Future`: what is left of `timeout_s` if that ends before
        the next of these waits would, and otherwise 0 or None, because the future is complete or about to be.
        """
        if self.watchdog.pid != getpid():
            raise fork_error(self.watchdog.pid)
        left_s = max(0, self.deadline_us - now_us()) / 1e6
        if timeout_s is not None and timeout_s <= left_s:
            return timeout_s
        if self.completes_within(left_s):
            return 0
        grace_s = self.watchdog.grace_s()
        if timeout_s is not None and timeout_s - left_s < grace_s:
            return timeout_s - left_s
        if not self.completes_within(grace_s) and (call := self.call) is not None:
            self._give_up(call)
        return None

    def _give_up(self, call: Call) -> None:
        submitter = None
        if isinstance(call, Append) and call.error is None:
            # An unknown outcome is recorded below, so that the caller's retry is deduplicated. Clearing `submitter`
            # keeps the I/O thread from recording it a second time.
            submitter, call.submitter = call.submitter, None
        with suppress(InvalidStateError):  # the I/O thread has completed it after all
            try:
                self.set_result(self.watchdog.give_up(call))
            except RewindError as error:
                self.set_exception(error)
        if submitter is not None and isinstance(call, Append) and isinstance(Future.exception(self), OutcomeUnknown):
            deduplicator, caller = submitter
            deduplicator.record_unknown(call, caller)
