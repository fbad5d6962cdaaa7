"""The outcome of a command, from its append or from its stored events."""

from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Any, Final, Literal

from rewind.app.commands.entries import Draft, Folded
from rewind.app.commands.model import Model
from rewind.events import AppendResult, Event, RepeatedResult
from rewind.tokens import make_token, parse_token


@dataclass(frozen=True)
class Outcome[S, E]:
    """A command's `events`, the `state` and the stream's `version` after them, and a `token` for reading them.

    `first_version` is that of the first event written, which may be `$timers`. It is None if nothing was written.

    `is_repeated` says that an earlier call with this `id` has written the events, whatever this call would have
    decided. Comparisons ignore it.
    """

    events: tuple[E, ...]
    state: S
    version: int
    token: str | None
    first_version: int | None = None
    is_repeated: bool = field(default=False, compare=False)


class NoOutcome(Enum):
    """Why a step of a command has no outcome."""

    START_OVER = auto()  # Its entries were outdated, so the command must decide again.
    REPEATED_REACTION = auto()  # It is done. A reactor uses no outcome, and computing one may take another fold.


START_OVER: Final = NoOutcome.START_OVER
REPEATED_REACTION: Final = NoOutcome.REPEATED_REACTION

type StartOver = Literal[NoOutcome.START_OVER]


def outcome_of[E, S](result: AppendResult, count: int, values: tuple[E, ...], state: S) -> Outcome[S, E]:
    """Return the outcome of an append of `count` events."""
    return Outcome(
        values, state, result.version, result.token, result.version - count + 1, type(result) is RepeatedResult
    )


def outcome_of_draft(draft: Draft, result: AppendResult) -> Outcome[Any, Any]:
    """Return the outcome of a draft that was appended."""
    return outcome_of(result, len(draft.events), draft.values, draft.state)


def unchanged[S](entry: Folded[S]) -> Outcome[S, Any]:
    """Return the outcome of a load or a no-op."""
    return Outcome((), entry.state(), entry.version, entry.token)


def stored_outcome[S, E](
    model: Model[S, E], events: list[Event], state: S, versions: range, token: str
) -> Outcome[S, E]:
    """Return the outcome that a command had, from its stored events. `token` is any token of their context."""
    values = tuple(value for event in events for value in model.values_of(event))
    origin, _ = parse_token("token", token)
    last = events[-1]
    token = make_token(origin, {last.partition: last.position})
    return Outcome(values, state, last.version, token, versions.start, is_repeated=True)
