"""Spans for the work of reactors and timers, whose commands run where the application cannot open one."""

from collections.abc import Awaitable
from contextlib import suppress

from rewind.app.base.runtimes import Runtime
from rewind.events import Event


class _StandInError(Exception):
    """A stand-in that tells a span of a failure.

    It has the class name and the traceback of the real error, but not its message, which may quote personal data.
    """


async def in_span[T](runtime: Runtime, cause: Event | None, work: Awaitable[T]) -> T:
    """Await work within a span that is linked to the append of its cause, if the client has tracing."""
    if cause is None or runtime.open_span is None:
        return await work
    with suppress(_StandInError), runtime.open_span(cause):
        try:
            return await work
        except Exception as error:  # noqa: BLE001 - raised below
            failure = error
        names = {"__module__": type(failure).__module__, "__qualname__": type(failure).__qualname__}
        raise type(type(failure).__name__, (_StandInError,), names)().with_traceback(failure.__traceback__) from None
    try:
        raise failure
    finally:
        del failure  # avoids a reference cycle through the error's traceback
