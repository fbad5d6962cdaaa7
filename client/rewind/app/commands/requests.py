"""Requests: the checked arguments of one command on streams."""

from collections.abc import Callable, Collection
from enum import IntEnum
from typing import Any, NamedTuple

from rewind.advice import problem_in
from rewind.app.base.deadline import Deadline
from rewind.app.codec import Metadata
from rewind.app.commands.entries import Folded
from rewind.app.commands.repeated_decisions import Decider, Decision
from rewind.arguments import VERSION_MAX
from rewind.errors import InvalidArgument, OutcomeUnknown
from rewind.events import ANY, Event
from rewind_cluster.names import shown

type Decide[S] = Callable[[list[Folded[S]]], Decision]


class Expected(IntEnum):
    """The default of `expected`. Its type tells it from `ANY`, whose number a form could send, and which is refused."""

    UNCHECKED = ANY


class Request(NamedTuple):
    """One command. `keys` has its streams in order, each with the key of the command's ID."""

    keys: dict[str, bytes | None]
    decide: Decide[Any]
    deadline: Deadline
    metadata: Metadata = None
    block_keys: Collection[str] = ()  # the keys of `metadata` that come from blocks
    expected: int = ANY
    is_start: bool = False
    cause: Event | None = None  # Only a reaction has a cause, and a provenance.
    provenance: str = ""


def check_expected(expected: object) -> int:
    """Return the version that a caller has seen, or `ANY` if it has given none."""
    if expected is Expected.UNCHECKED:
        return ANY
    if type(expected) is not int or not 0 <= expected <= VERSION_MAX:
        raise InvalidArgument(
            f"expected {shown(expected)} is not a version that a caller can have seen: give a number from 1 on, "
            "or NO_STREAM (0) for a new stream, or leave it out to accept any version"
        )
    return expected


def on_state[S](decide: Callable[[S], object]) -> Decide[S]:
    """Return the decision of one command on one stream, in the form that a `Request` has."""
    decider: Decider[S] = Decider(lambda state: [decide(state)])
    return lambda entries: decider.decide(entries[0].state())


def on_states[S](decide: Callable[[list[S]], object]) -> Decide[S]:
    """Return the decision of one command on several streams, in the form that a `Request` has."""
    decider = Decider(decide)
    return lambda entries: decider.decide([entry.state() for entry in entries])


def add_advice(error: OutcomeUnknown, *, has_id: bool) -> None:
    """Replace an append's advice, which is about event objects that the caller of a command lacks."""
    advice = (
        "repeat the command with the same id, from any process; while its events are kept, it takes effect once"
        if has_id
        else "the command has no id, so a repetition may write its events twice: give commands an `id`"
    )
    error.args = (f"{problem_in(error) or f'{error};'} {advice}",)
