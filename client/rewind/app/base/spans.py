"""Spans around the work of commands and workers. Without a tracer, none is made.

No span gets an event's data or metadata, or the message of an error, which may quote them.
"""

import types
from collections.abc import Awaitable, Callable, Coroutine, Generator, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any

from rewind.app.base.interrupts import is_interrupt
from rewind.app.base.runtimes import Runtime, now_s
from rewind.errors import RewindError, WrongExpectedVersion
from rewind.events import Event
from rewind.tracing import Span


async def in_span[T](runtime: Runtime, cause: Event | None, work: Awaitable[T]) -> T:
    """Await work within a span that is linked to the append of its cause, if the client has tracing."""
    if cause is None or runtime.open_span is None:
        return await work
    with runtime.open_span(cause):
        return await work


@contextmanager
def ending(span: Span) -> Iterator[None]:
    """Make a span current in the block, and then end it."""
    try:
        with span.current():
            yield
    except BaseException as error:
        span.end(error)
        raise
    span.end(None)


def outside_traces(runtime: Runtime) -> AbstractContextManager[object]:
    """Return a block for a worker's whole run, which would otherwise be a part of the trace that has started it."""
    return spans.outside_traces() if (spans := runtime.spans) else nullcontext()


class CommandSpan:
    """The span of one command or load, and what that has done so far. Its wait ends at its first read or decision."""

    def __init__(self, span: Span) -> None:
        self._span = span
        self._began_s = now_s()
        self._turn_s: float | None = None
        self._deciding_s = 0.0
        self._folded_events = 0
        # These are classes, because an error would refer to this object through its traceback.
        self._fold_errors: set[type] = set()
        self._refusal: type | None = None

    @property
    def metadata(self) -> Mapping[str, str]:
        """The span's trace context."""
        return self._span.metadata

    def note_fold(self, began_s: float, events: int, error: Exception | None = None) -> None:
        """Record a read of so many events. `error`: what has kept them from giving a state."""
        self._turn_s = self._turn_s or began_s
        self._folded_events += events
        if error is not None:
            self._fold_errors.add(type(error))

    def counting[R](self, take: Callable[[Event], R]) -> Callable[[Event], R]:
        """Record a read that begins now, and return a `take` that counts its events, for want of their versions."""
        self.note_fold(now_s(), 0)

        def counting(event: Event) -> R:
            self._folded_events += 1
            return take(event)

        return counting

    def timed[T, R](self, decide: Callable[[T], R]) -> Callable[[T], R]:
        """Return a decision whose time and refusal are recorded."""

        def timed(state: T) -> R:
            began_s, self._refusal = now_s(), None
            try:
                return decide(state)
            except Exception as error:
                if not (isinstance(error, RewindError) or type(error) in self._fold_errors or is_interrupt(error)):
                    self._refusal = type(error)
                raise
            finally:
                self._turn_s = self._turn_s or began_s
                self._deciding_s += now_s() - began_s

        return timed

    @types.coroutine
    def around[T](self, work: Coroutine[Any, Any, T]) -> Generator[Any, Any, T]:
        """Await work, with the span current only while that runs.

        A `with` block would not do, because the commands of a blocking bulk job take turns in one context.
        """
        resume: Callable[[Any], Any] = work.send
        given: Any = None
        while True:
            try:
                with self._span.current():
                    awaited = [resume(given)]
            except StopIteration as end:
                result: T = end.value
                return result
            finally:
                del given  # avoids a reference cycle through an error's traceback, as `pop` does for a future
            try:
                resume, given = work.send, (yield awaited.pop())
            except BaseException as error:  # noqa: BLE001 - raised within the work
                resume, given = work.throw, error

    def end(self, conflicts: int, error: BaseException | None = None, *, is_repeated: bool = False) -> None:
        """End the span. A refusal is an answer, so it does not count as an error."""
        span = self._span
        span.note("command.wait_duration", max((self._turn_s or now_s()) - self._began_s, 0.0))
        span.note("command.decide_duration", self._deciding_s)
        span.note("command.folded_events", self._folded_events)
        span.note("command.conflicts", conflicts)
        span.note("command.repeated", is_repeated)
        if is_refusal := type(error) in (self._refusal, WrongExpectedVersion):
            span.note("command.refusal", type(error).__qualname__)
        span.end(None if is_refusal else error)
