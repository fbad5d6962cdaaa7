"""Failure attribution: finding the events that caused the exception which ends a group member.

The innermost frame of the traceback that refers to delivered events was processing them. Events that other threads and
tasks held at that moment are not blamed. Ctrl-C, `SystemExit` and task cancellation are deliberate, so they blame no
event.

After such a deliberate exception or a normal `close`, events in flight are redelivered with the same attempt number. If
an exception leaves the `with` block and no frame holds an event, each partition's first event in flight is suspected.
An event counts as part of a batch if its frame held several, or if it is the last of several that its thread or task
has in flight. A replayed event that crashes its consumer is parked again at once.
"""

from collections import deque
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from enum import Enum
from itertools import islice, pairwise
from traceback import TracebackException, walk_tb
from types import FrameType
from typing import Protocol, cast

from rewind.arguments import PLAIN_MAPPINGS
from rewind.errors import InvalidArgument
from rewind.events import Event
from rewind_cluster.names import shown

ITEMS_MAX = 4096  # this many items of a collection are inspected, enough to recognize a batch


class DeliveryLike(Protocol):
    """A delivery as the application holds it."""

    event: Event


class Blame(Enum):
    """The certainty that an event has crashed its consumer. To *park* an event is to dead-letter it."""

    CERTAIN = "an attempt is counted, and the last one parks the event"
    LIKELY = "an attempt is counted, but not the last one"
    SHARED = "it was in a batch that failed; no attempt is counted"


@dataclass(frozen=True, slots=True)
class Failure:
    """An exception, and the delivered events in the innermost frame that has any.

    `in_variables`: events that a local variable refers to. `in_collections`: events inside a local list, dict or the
    like. `dedicated`: the exception comes from a task or a thread pool job that was started with just that event.
    """

    reason: str
    in_variables: list[Event]
    in_collections: list[Event]
    dedicated: bool


def find_failures(error: BaseException, delivered: Collection[Event], kind: type[DeliveryLike]) -> list[Failure]:
    """Return the failures within an exception whose frames refer to these events. `kind`: the class of deliveries."""
    by_id = {id(event): event for event in delivered}
    found = (_trace(each, by_id, kind, in_group=each is not error) for each in _failures(error))
    return [failure for failure in found if failure is not None]


def describe(error: BaseException) -> str:
    """Return an exception as one line."""
    described = TracebackException(type(error), error, None, compact=True)
    described.__notes__ = None  # Notes would follow the line that names the error, which must be the last.
    *_, last = described.format_exception_only()
    return " ".join(last.split())


def check_reason(reason: object) -> str:
    """Return the reason for parking an event as text. Raises `InvalidArgument`."""
    if isinstance(reason, BaseException):
        return describe(reason)
    if not isinstance(reason, str):
        raise InvalidArgument(f"reason {shown(reason)} is neither a text nor an exception")
    return str.__str__(reason)  # a plain copy, whatever a subclass overrides


def is_failure(error: BaseException) -> bool:
    """Return whether an exception is an error rather than a request to stop."""
    return next(_failures(error), None) is not None


def _failures(error: BaseException) -> Iterator[Exception]:
    if isinstance(error, BaseExceptionGroup):
        for each in error.exceptions:
            yield from _failures(each)
    elif isinstance(error, Exception):
        yield error


def _trace(error: Exception, by_id: Mapping[int, Event], kind: type[DeliveryLike], *, in_group: bool) -> Failure | None:
    def events(values: Iterable[object]) -> list[Event]:
        # Test the class, not an attribute: attribute access on users' objects can run arbitrary code.
        ids = (id(each.event if type(each) is kind else each) for each in values)
        return [by_id[each] for each in dict.fromkeys(ids) if each in by_id]

    frames = [frame for frame, _ in walk_tb(error.__traceback__)]
    for frame in reversed(frames):
        values = list(frame.f_locals.values())
        in_variables, in_collections = events(values), events(item for value in values for item in _items(value))
        if in_variables or in_collections:
            entry = _entry_frame(frames, in_group=in_group)
            return Failure(
                describe(error),
                in_variables,
                in_collections,
                entry is not None and events(_arguments(entry)) == in_variables,
            )
    return None


def _items(value: object) -> list[object]:
    items = cast("Mapping[object, object]", value).values() if type(value) in PLAIN_MAPPINGS else value
    if type(value) in (*PLAIN_MAPPINGS, list, tuple, set, deque):
        with suppress(RuntimeError):  # another thread has changed it
            return list(islice(cast("Iterable[object]", items), ITEMS_MAX))
    return []


def _entry_frame(frames: list[FrameType], *, in_group: bool) -> FrameType | None:
    """Return the outermost frame of the thread pool job or the task that raised an exception, if that is known.

    `in_group`: the exception is part of an exception group, so its traceback begins in its own task.
    """
    for caller, called in reversed(list(pairwise(frames))):
        if caller.f_globals.get("__name__") == "concurrent.futures.thread":
            return called
    return frames[0] if in_group else None


def _arguments(frame: FrameType) -> list[object]:
    code = frame.f_code
    return [frame.f_locals.get(name) for name in code.co_varnames[: code.co_argcount + code.co_kwonlyargcount]]
