"""Which events an exception came from that ends a member of a consumer group: each of them has failed once more.

An exception knows the calls that it left. The innermost of them that had an event at hand was dealing with it; what
other threads and tasks had in hand at that moment is innocent. Ctrl-C, `SystemExit` and a cancelled task are somebody's
wish and say nothing of any event.
"""

from collections.abc import Collection, Iterator, Mapping
from traceback import TracebackException, walk_tb
from typing import Protocol

from rewind.core.group_claim import Held
from rewind.errors import InvalidArgument
from rewind.events import Event
from rewind_cluster.names import shown


class Delivery(Protocol):
    """What an application holds of an event in its hands."""

    event: Event


def find_failures(error: BaseException, in_hand: Collection[Held], kind: type[Delivery]) -> dict[Held, str]:
    """Return the events that an exception came from, each with what went wrong. `kind`: the class of deliveries."""
    by_event = {id(held.event): held for held in in_hand}
    return {held: describe(each) for each in _failures(error) for held in _dealt_with(each, by_event, kind)}


def describe(error: BaseException) -> str:
    """Return an exception as one line."""
    described = TracebackException(type(error), error, None, compact=True)
    described.__notes__ = None  # they would follow the line that names the error
    *_, last = described.format_exception_only()
    return " ".join(last.split())


def check_reason(reason: object) -> str:
    """Return why an event is parked, as text."""
    if isinstance(reason, BaseException):
        return describe(reason)
    if not isinstance(reason, str):
        raise InvalidArgument(f"reason {shown(reason)} is neither a text nor an exception")
    return str.__str__(reason)  # a plain copy, whatever a subclass overrides


def is_failure(error: BaseException) -> bool:
    """Return whether something went wrong, beyond that somebody wanted an end."""
    return next(_failures(error), None) is not None


def _failures(error: BaseException) -> Iterator[Exception]:
    if isinstance(error, BaseExceptionGroup):
        for each in error.exceptions:
            yield from _failures(each)
    elif isinstance(error, Exception):
        yield error


def _dealt_with(error: Exception, by_event: Mapping[int, Held], kind: type[Delivery]) -> list[Held]:
    for frame, _ in reversed(list(walk_tb(error.__traceback__))):
        # By class, not by attribute: what users hold may do anything when it is asked.
        events = [each.event if type(each) is kind else each for each in frame.f_locals.values()]
        found = [by_event[id(event)] for event in events if id(event) in by_event]
        if found:
            return found
    return []
