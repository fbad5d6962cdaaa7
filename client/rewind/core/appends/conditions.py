"""Appends with a condition, and what the client does when the leader leaves one undecided.

Nearly always the leader decides the first attempt. But it never waits or reads much for a condition, because that would
delay all other appends. If it answers `UNDECIDED`, that attempt can no longer take effect, and the client goes on:

1. It reads linearizably from the condition's `after` to the first matching event, or to the end.
2. It moves `after` to just before that event, or to the end. No event in between matches or ever will, so the
   condition is equivalent, and the leader has little left to check.
3. It sends the same events again. So only the leader ever accepts or refuses an append.
"""

from typing import Any

from msgspec.structs import replace

from rewind.core.appends.append import Append
from rewind.core.appends.in_doubt import outcome_unknown
from rewind.core.appends.refusals import UndecidedError, not_accepted, read_failed
from rewind.core.base.request_types import FRESH, ContextRange, read_range
from rewind.core.base.requests import AppendSteps, Call, Request
from rewind.core.base.retrying import Backoff
from rewind.core.base.rows import Filter
from rewind.errors import ConditionFailed, EventsDeleted, InvalidArgument, RewindError
from rewind_cluster.queries import ConditionRow


class ConditionalAppend:
    """One append with a condition, as a sequence of attempts and reads."""

    def __init__(self, append: Append, condition: ConditionRow, backoff: Backoff) -> None:
        self.append = self.key = append  # Its key is unique, so it waits for no other append.
        self._condition = condition
        self._backoff = backoff
        self.steps = self._run()

    def _run(self) -> AppendSteps[Any]:
        after, backoff = self._condition.after, None
        while True:
            try:
                return (yield self._attempt(after))
            except ConditionFailed as error:
                raise ConditionFailed(error.position, has_after=self._condition.after is not None) from None
            except UndecidedError:
                pass
            after = yield from self._search(after or 0, backoff)
            backoff = self._backoff

    def _attempt(self, after: int | None) -> Append:
        given = self.append
        attempt = Append(given.parts, given.size, given.partition, given.origin, given.timeout_us, given.many)
        attempt.deadline_us, attempt.previous_attempt = given.deadline_us, given.previous_attempt
        attempt.marks, attempt.condition = given.marks, replace(self._condition, after=after)
        return attempt

    def _search(self, after: int, backoff: Backoff | None) -> AppendSteps[int]:
        """Return the position before the first matching event beyond `after`, or else the newest."""
        append, condition = self.append, self._condition
        event_filter = Filter(None, condition.prefix, condition.query)
        while True:
            request = read_range(
                append.origin,
                append.partition,
                FRESH,
                append.timeout_us,
                event_filter,
                after=after,
                count_max=1,
                bytes_max=1,
                reverse=False,
            )
            request.backoff, backoff = backoff, None
            chunk: ContextRange = yield request
            self._check_range(after, chunk)
            if chunk.rows.count:
                return next(chunk.rows.events()).position - 1
            after = chunk.through
            if after >= chunk.position:
                return after

    def _check_range(self, after: int, chunk: ContextRange) -> None:
        what = self.append.describe()
        if after > chunk.position:
            raise InvalidArgument(
                f"{what}: the condition's after is position {after}, and the newest is {chunk.position}; "
                "nothing was written: use the condition of a read"
            )
        if after < chunk.expired and self._condition.after is not None:
            raise EventsDeleted(
                f"{what}: positions {after + 1} to {chunk.expired} have expired, so its condition cannot be checked; "
                "nothing was written by this call: read again and decide again"
            )

    def unfinished(self, reason: str) -> RewindError:
        """Return the error of an append whose time is up between its steps."""
        reason = reason or "its condition was still being checked"
        if self.append.previous_attempt is not None:
            return outcome_unknown(self.append, reason, is_probed=True)
        return not_accepted(self.append, (None, ""), reason)

    def explain(self, error: RewindError, step: Call | None) -> RewindError:
        """Translate the error of a failed step into the error of the append."""
        if isinstance(step, Request) and error is step.error:
            return self.unfinished(str(error)) if self.append.previous_attempt else read_failed(self.append, error)
        return error
