"""Appends that may take several *steps*, each a read or a plain append: idempotent ones, and those with a condition."""

from collections import deque
from collections.abc import Callable, Hashable, Iterable

from rewind.core.appends.append import Append
from rewind.core.appends.conditions import ConditionalAppend
from rewind.core.appends.idempotency import IdCache, IdempotentAppend
from rewind.core.appends.refusals import not_accepted
from rewind.core.base.requests import Call, Request
from rewind.core.base.retrying import Backoff
from rewind.core.pool.routing import Routing
from rewind.errors import RewindError

_Operation = IdempotentAppend | ConditionalAppend


class MultiStepAppends:
    """The appends of a core that run as a series of steps. Those with the same `key` run one after the other.

    `submit_append` and `submit` send a step through the core. The core passes completed steps to `advance`.
    """

    def __init__(
        self,
        submit_append: Callable[[Append, int], None],
        submit: Callable[[Request, int], None],
        routing: Routing,
        random: Callable[[], float],
    ) -> None:
        self._routing = routing
        self._random = random
        # Each key with a running append has an entry here: the appends that wait behind it.
        self.queues: dict[Hashable, deque[_Operation]] = {}
        self._submit_append = submit_append
        self._submit = submit
        self._cache = IdCache()
        self._steps: dict[Call, _Operation] = {}  # the step in flight of each running append
        self._abandoned = False

    def is_step(self, append: Append) -> bool:
        """Return whether an append was made here, as a step of another."""
        return append in self._steps

    def step_of(self, call: Call) -> Call | None:
        """Return the current step of a running append, or None for any other call."""
        return next((step for step, operation in self._steps.items() if operation.append is call), None)

    def add(self, append: Append, now_us: int) -> None:
        """Begin an append that has its deadline, or queue it behind the others with its key."""
        operation: _Operation
        if append.condition is not None:
            operation = ConditionalAppend(append, append.condition, Backoff(self._random))
        else:  # In a context with retention, each append gets an empty cache, because cached IDs could be stale.
            cache = IdCache() if append.origin.context in self._routing.expiring else self._cache
            operation = IdempotentAppend(append, cache)
        if operation.key in self.queues:
            self.queues[operation.key].append(operation)
        else:
            self.queues[operation.key] = deque()
            self._begin(operation, next(operation.steps), now_us)

    def advance(self, completed: Iterable[Call], now_us: int) -> list[Call]:
        """Continue after the steps among `completed`; return the other calls, and the appends that have ended."""
        ended: list[Call] = []
        for call in completed:
            operation = self._steps.pop(call, None)
            if operation is None:
                ended.append(call)
            elif not self._resume(operation, call, now_us):
                ended.append(operation.append)
                self._begin_next(operation.key, now_us)
        return ended

    def _resume(self, operation: _Operation, done: Call, now_us: int) -> bool:
        """Begin the step that follows one that is done. Return False if the append has ended instead."""
        append = operation.append
        try:
            step = operation.steps.send(done.result) if done.error is None else operation.steps.throw(done.error)
        except StopIteration as end:
            append.result = end.value
        except RewindError as error:
            append.error = operation.explain(error, done).with_traceback(None)
        else:
            if not self._abandoned and now_us < append.deadline_us:
                self._begin(operation, step, now_us)
                return True
            append.error = operation.unfinished("the client was closed" if self._abandoned else "")
        return False

    def _begin_next(self, key: Hashable, now_us: int) -> None:
        queue = self.queues[key]
        if queue:
            operation = queue.popleft()
            self._begin(operation, next(operation.steps), now_us)
        else:
            del self.queues[key]

    def _begin(self, operation: _Operation, step: Call, now_us: int) -> None:
        self._steps[step] = operation
        if isinstance(step, Append):
            self._submit_append(step, now_us)
        else:
            assert isinstance(step, Request)
            step.timeout_us = max(1, operation.append.deadline_us - now_us)
            if step.backoff is not None:
                step.not_before_us = now_us + step.backoff.next_us()
            self._submit(step, now_us)

    # The running appends end with their steps. The calls below end those that wait behind them, and return them.

    def expire(self, now_us: int, reason: str) -> list[Append]:
        """End the waiting appends whose deadline has passed. `reason`: the state of the connections."""
        reason = f"it waited behind other idempotent appends to the stream; {reason}"
        return self._end_waiting(
            lambda each: not_accepted(each, (None, ""), reason) if each.deadline_us <= now_us else None
        )

    def deny(self, error: type[RewindError], reason: str) -> list[Append]:
        """End the waiting appends because no node admits this client."""
        return self._end_waiting(lambda each: error(f"{each.describe()}: {reason}; nothing was written"))

    def abandon(self) -> list[Append]:
        """End the waiting appends and begin no more steps, because the client closes."""
        self._abandoned = True
        return self._end_waiting(lambda each: not_accepted(each, (None, ""), "the client was closed"))

    def _end_waiting(self, error_of: Callable[[Append], RewindError | None]) -> list[Append]:
        ended = []
        for key, queue in self.queues.items():
            for operation in queue:
                operation.append.error = error_of(operation.append)
            ended += [each.append for each in queue if each.append.error is not None]
            self.queues[key] = deque(each for each in queue if each.append.error is None)
        return ended

    def next_deadline_us(self) -> int | None:
        """Return the earliest deadline of a waiting append."""
        return min((each.append.deadline_us for queue in self.queues.values() for each in queue), default=None)
