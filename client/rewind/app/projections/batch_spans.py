"""Batch spans: a projection's transaction has one if it applies events, and the client has tracing."""

import time
from collections.abc import Awaitable
from contextlib import nullcontext

from rewind.app.base.runtimes import Runtime
from rewind.events import Event
from rewind.tracing import Span


class BatchSpan:
    """The span of one transaction, from the wait for its lock to the end of `after_commit`.

    It is made only when the handlers get events, because runners that share a checkpoint try many batches in vain. It
    is current only in the application's functions, because the transaction's block may have a span of its own.
    """

    def __init__(self, runtime: Runtime, projection: str, events: list[Event]) -> None:
        self._runtime, self._projection, self._events = runtime, projection, events
        self._began_ns = time.time_ns()
        self._span: Span | None = None

    async def around(self, work: Awaitable[None]) -> None:
        """Await the application's work on the events."""
        if not self._span and self._events and (spans := self._runtime.spans):
            self._span = spans.begin_batch(self._runtime.context_name, self._projection, self._began_ns)
        with self._span.current() if self._span else nullcontext():
            await work

    def end(self, error: BaseException | None) -> None:
        """End the span. Only now is it known which events there was time for."""
        if self._span:
            self._span.note_batch(len(self._events), (event.packed_metadata for event in self._events))
            self._span.end(error)
