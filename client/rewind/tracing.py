"""The tracing interface of a store. `rewind.otel` implements it with OpenTelemetry.

A store depends on no tracing library, and without `tracing` none of this runs. A trace begins in the caller's thread or
task, so that it finds the caller's current trace. It ends exactly once, where the outcome becomes known: on the
engine's thread, or in the caller if the append could not be started.
"""

from annotationlib import Format
from collections.abc import Iterable, Mapping, Sequence
from contextlib import AbstractContextManager
from inspect import signature
from typing import Any, Protocol

import msgpack

TRACEPARENT = b"traceparent"  # the metadata key of a trace context, from the W3C standard


class Trace(Protocol):
    """The trace of one append."""

    @property
    def metadata(self) -> Mapping[str, str]:
        """The entries to add to the metadata of the append's events."""

    def end(self, error: BaseException | None) -> None:
        """Record the append's outcome. Any thread can call this; it must neither raise nor block."""


class Tracing(Protocol):
    """A tracer of a store's appends."""

    def begin(self, context: str, streams: Sequence[str], types: Sequence[str]) -> Trace:
        """Begin the trace of an append to streams of a context; `types` are those of its events, in order.

        If the method has a fourth parameter, `brought`, it gets the metadata of events that carry a trace context.
        """


class Span(Trace, Protocol):
    """A span of `rewind.app`. It must be ended once, and records an error without its message."""

    def current(self) -> AbstractContextManager[object]:
        """Return a block in which new spans are this one's children."""

    def note(self, name: str, value: str | float) -> None:
        """Set one of Rewind's own attributes."""

    def note_batch(self, count: int, metadatas: Iterable[bytes | None]) -> None:
        """Record how many events were processed, and link to the trace contexts in their packed metadata."""


class Spans(Protocol):
    """The spans of `rewind.app`. This interface is not public, so only `rewind.otel` has them."""

    def begin_call(self, name: str, context: str, streams: Sequence[str]) -> Span:
        """Begin the span of a command or a load."""

    def begin_batch(self, context: str, projection: str, began_ns: int) -> Span:
        """Begin the span of a projection's transaction, as of an earlier time since the epoch."""

    def begin_wait(self, context: str, projection: str) -> Span:
        """Begin the span of a wait for a projection."""

    def outside_traces(self) -> AbstractContextManager[object]:
        """Return a block in which new spans have no parent."""


def takes_brought(tracing: Tracing) -> bool:
    """Return whether a tracer's `begin` has the optional parameter `brought`; see `Tracing.begin`."""
    try:
        return "brought" in signature(tracing.begin, annotation_format=Format.FORWARDREF).parameters
    except TypeError, ValueError:  # compiled code may have no signature
        return False


def brought_by(metadatas: Iterable[bytes | None]) -> list[dict[str, Any]]:
    """Return the distinct metadata, unpacked, of the events that already carry a trace context."""
    traced = dict.fromkeys(packed for packed in metadatas if packed is not None and TRACEPARENT in packed)
    return [msgpack.unpackb(packed) for packed in traced]
