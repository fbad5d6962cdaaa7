"""Refusals of appends: which codes fail an append, which end only its send epoch, and the errors that callers get.

A send epoch is one ordered run of sends to one leader, see `writer.py`. When a refusal ends it, the unanswered
appends are resent in the next epoch.

After a refusal at a context's limit, the client waits for all answers of that epoch, because an unanswered append would
be resent in doubt. If the context is full, it then fails all of that writer's appends. For the rate it fails those that
have used half of their timeout.
"""

from dataclasses import dataclass
from typing import Any
from uuid import UUID

from rewind.advice import Advice, advised
from rewind.core.appends.append import ANSWER_US, Append
from rewind.errors import (
    AccessDenied,
    Closed,
    ConditionFailed,
    ContextNotFound,
    CrossPartition,
    DeadlineExceeded,
    DuplicateEventId,
    EventsDeleted,
    InvalidArgument,
    Overloaded,
    RewindError,
    StaleMark,
    StorageFull,
    TooLarge,
    Unavailable,
    WrongExpectedVersion,
)
from rewind_cluster.protocol.client_messages import Code, Limit

# These codes fail an append, because a retry would be refused too.
FINAL: dict[int, type[RewindError]] = {
    Code.INVALID: InvalidArgument,
    Code.TOO_LARGE: TooLarge,
    Code.WRONG_PARTITION: CrossPartition,
    Code.ACCESS_DENIED: AccessDenied,
    Code.CONTEXT_NOT_FOUND: ContextNotFound,
}
# These fail an append because of the state of its stream, of a mark, or of the events in its condition.
CONFLICTS = (Code.WRONG_VERSION, Code.STALE_MARK, Code.EVENTS_DELETED, Code.CONDITION_FAILED, Code.UNDECIDED)
# With these, the leader's record of the client's session can no longer deduplicate the append.
SESSION_LOST = (Code.SESSION_UNKNOWN, Code.SETTLED)
# These may be caused by a limit of the context, which the answer then names.
LIMITED = (Code.STORAGE_FULL, Code.OVERLOADED)
# After a refusal by a limit a writer pauses this long. It does not back off further, which would delay its deletions.
LIMIT_PAUSE_US = 50_000
KNOWN_CODES = frozenset(map(int, Code))

_SENT_BY_LEADERS = frozenset(
    (Code.EPOCH, Code.OVERLOADED, Code.STORAGE_FULL, Code.SESSION_UNKNOWN, Code.SETTLED, Code.CONTEXT_LAGGING)
)


@dataclass(frozen=True, slots=True)
class Rejection:
    """A refusal that ends the send epoch. `leader`, `term`: the node's leader hint, or "" and 0."""

    code: int
    leader: str = ""
    term: int = 0

    @property
    def may_be_leader(self) -> bool:
        """Whether the node that refused may still be the right one to ask."""
        return self.code in _SENT_BY_LEADERS


@dataclass(frozen=True, slots=True)
class LimitRefusal:
    """A refusal by a context's limit. The appends behind the refused one would meet it too, so it covers them."""

    text: str
    context: str
    limit: str

    def fails(self, append: Append, now_us: int) -> bool:
        """Return whether an append that is not in doubt should fail now.

        Resending it until its deadline would block the deletions behind it, and take room from other contexts.
        """
        if append.is_exempt_from_limits:
            return False
        left_us = append.deadline_us - now_us
        return self.limit != Limit.RATE or left_us <= max(append.timeout_us // 2, LIMIT_PAUSE_US + ANSWER_US)

    def error(self, subject: str) -> RewindError:
        """Return the error of a call."""
        is_rate = self.limit == Limit.RATE
        way = "try again more slowly" if is_rate else "delete events"
        text = f"{subject}: {self.text}; nothing was written: {way}, or have the limit raised (rewind context limit)"
        error = Overloaded(text) if is_rate else StorageFull(text)
        error.context, error.limit = self.context, self.limit
        return error


class UndecidedError(RewindError):
    """The leader could not finish checking a condition. `conditions.py` handles it; no caller sees it."""


def conflict(answer: list[Any]) -> RewindError:
    """Return the error of an answer with one of the `CONFLICTS`. Raises `ValueError` if it is malformed.

    The answer has the append's sequence number, the code, the stream or mark, its expected and its actual value, and
    whether the refusal is in the log. An event ID for the error message may follow.
    """
    _, code, name, expected, actual, _, *more = answer
    if code == Code.CONDITION_FAILED:
        return ConditionFailed(actual)
    if code == Code.UNDECIDED:
        return UndecidedError()
    if code == Code.STALE_MARK:
        return StaleMark(name, expected, actual)
    if code == Code.EVENTS_DELETED:
        return retry_unverifiable(name, expected, actual)
    return WrongExpectedVersion(name, expected, actual, UUID(more[0]) if more and type(more[0]) is str else None)


def final_refusal(append: Append, answer: list[Any]) -> RewindError:
    """Return the error of an answer with one of the `FINAL` codes. Raises `ValueError` if it is malformed.

    The stream, ID and version of an event follow the text if the append repeats it with other tags.
    """
    _, code, text, *repeated = answer
    if code == Code.INVALID and repeated:
        stream, event_id, version, *_ = repeated
        return DuplicateEventId(stream, UUID(str(event_id)), version, "with other tags")
    return FINAL[code](f"{append.describe()}: {text}; nothing was written")


def retry_unverifiable(stream: str, expected: int, first_version: int) -> EventsDeleted:
    """Return the error of an append that may be a retry, but whose stored events are no longer there to compare."""
    problem = (
        f"append to stream {stream!r} expected version {expected}, and events after that were deleted or erased: "
        "nothing was written now, but an earlier attempt may have been;"
    )
    advice = Advice(
        "read the stream with after=None", "see what is left with `rewind read`", "read the stream with after=start"
    )
    return advised(EventsDeleted(problem, first_version), advice)


def read_failed(append: Append, error: RewindError) -> RewindError:
    """Return the error of an append that was not sent because a read for it has failed."""
    kind = Unavailable if isinstance(error, DeadlineExceeded | Closed) else type(error)
    return kind(f"{append.describe()}: nothing was written; {error}")


def not_accepted(append: Append, refusal: tuple[int | None, str], reason: str) -> RewindError:
    """Return the error of an append that no node accepted in time. `refusal`: the last one's code and text."""
    code, text = refusal
    tried = (
        f"{append.describe()} (partition {append.partition}): not taken within {append.timeout_us / 1e6:g} s ({reason})"
    )
    if code == Code.STORAGE_FULL:
        return StorageFull(f"{tried}: {text or 'storage is full'}; nothing was written: free disk space on the nodes")
    if code == Code.OVERLOADED:
        return Overloaded(f"{tried}: {text or 'overloaded'}; nothing was written: try again, more slowly")
    last = f"; last refusal: {text}" if text else ""
    return Unavailable(f"{tried}{last}; nothing was written: try again")
