"""Interrupts of readers and subscriptions: a signal's handler, as for Ctrl-C, can raise anywhere in their code.

While they wait, that does no harm, and the next call continues. Elsewhere they may have taken events that their caller
never gets, so they refuse to go on. Their store stays open.
"""

from asyncio import CancelledError
from collections.abc import Callable

from rewind.errors import Closed, InvalidArgument, RewindError

_RESUMABLE = (StopIteration, StopAsyncIteration, RewindError, CancelledError, GeneratorExit)


class GuardedReader:
    """A reader that passes each exception to `_failed`, and raises `_refusal()` once `_interrupt` is set."""

    _interrupt = ""  # the name of the exception that has cut a step short
    _has_failed_waiting = False

    def _waiting[A, T](self, wait: Callable[[A], T], argument: A) -> T:
        """Call a blocking function that leaves the reader unchanged, and so may be interrupted."""
        try:
            return wait(argument)
        except BaseException:
            self._has_failed_waiting = True
            raise

    def _failed(self, error: BaseException) -> None:
        if self._has_failed_waiting:
            self._has_failed_waiting = False
        elif not isinstance(error, _RESUMABLE):
            self._interrupt = type(error).__name__

    def _refusal(self) -> InvalidArgument:
        return InvalidArgument(f"the read was interrupted by {self._interrupt}, and could skip events: read again")


def subscription_error(interrupt: BaseException) -> Closed:
    """Return the error that ends a subscription which was interrupted while it took events from its buffer."""
    return Closed(
        f"the subscription was interrupted by {type(interrupt).__name__}, and could skip events: subscribe again, "
        "after a checkpoint from before the interrupt"
    )
