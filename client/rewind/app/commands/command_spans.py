"""Command spans: each command and each load of a client with tracing has one, which its deadline carries."""

from collections.abc import Callable, Coroutine, Iterable
from typing import Any

from rewind.app.base.deadline import Deadline
from rewind.app.base.runtimes import Runtime
from rewind.app.base.spans import CommandSpan
from rewind.app.commands.outcomes import Outcome


def begin_span(runtime: Runtime, name: str, streams: Iterable[str], deadline: Deadline) -> CommandSpan:
    """Begin the span of a call."""
    assert runtime.spans
    deadline.span = CommandSpan(runtime.spans.begin_call(name, runtime.context_name, [*streams]))
    return deadline.span


def end_span(deadline: Deadline, result: Outcome[Any, Any] | list[Outcome[Any, Any]] | BaseException) -> None:
    """End a call's span, if it has one that is open."""
    span, deadline.span = deadline.span, None
    if not span:
        return
    if isinstance(result, BaseException):
        span.end(deadline.lost_races, result)
    else:  # A reaction that is repeated has no outcome.
        outcomes = result if isinstance(result, list) else [result]
        span.end(deadline.lost_races, is_repeated=all(each.is_repeated for each in outcomes))


async def in_own_span[R: Outcome[Any, Any] | list[Outcome[Any, Any]]](
    runtime: Runtime,
    name: str,
    streams: Iterable[str],
    deadline: Deadline,
    work: Callable[[CommandSpan], Coroutine[Any, Any, R]],
) -> R:
    """Do all the work of a call in its span."""
    span = begin_span(runtime, name, streams, deadline)
    try:
        result = await span.around(work(span))
    except BaseException as error:
        end_span(deadline, error)
        raise
    end_span(deadline, result)
    return result
