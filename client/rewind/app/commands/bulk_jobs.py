"""Bulk jobs: `execute_each` runs ordinary commands side by side in one thread, so that their requests overlap.

It takes the commands in *groups*. Within a group each stream has a coroutine, which runs that stream's commands in
their order, in shared appends. So `decide` runs on no state on which `execute` would not run it.

A command may run out of time only because of the others: their folds take the thread, and their events use up a rate
limit. So the job fails for lack of time only after the command has also failed alone, as it would in a loop.
"""

import time
from collections import Counter, deque
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import suppress
from functools import partial
from itertools import chain, islice
from typing import Any, NamedTuple
from uuid import UUID

from rewind.app.base.command_ids import key_of
from rewind.app.base.deadline import Deadline
from rewind.app.base.interrupts import raise_if_interrupt
from rewind.app.base.logs import describe
from rewind.app.base.overlapping import overlapping
from rewind.app.base.runtimes import now_s, resolve
from rewind.app.codec import Metadata
from rewind.app.commands.cache import Borrowed
from rewind.app.commands.executor import Executor
from rewind.app.commands.outcomes import Outcome
from rewind.app.commands.requests import Request, add_advice, on_state
from rewind.app.commands.shared_appends import Share
from rewind.app.commands.stream_commands import Result
from rewind.arguments import check_stream, check_timeout
from rewind.errors import DeadlineExceeded, InvalidArgument, OutcomeUnknown, Overloaded, RewindError, Unavailable

FIRST_GROUP_COMMANDS = 16
GROUP_COMMANDS_MAX = 256  # Groups of half the size reach 0.86 of the speed.
GROUP_S = 0.2  # A group's streams are locked while it runs, so its folds and decisions should take about this long.

_OUT_OF_TIME = (DeadlineExceeded, Overloaded, Unavailable)  # These have written nothing.


class BulkFailed(RewindError):  # noqa: N818 - public names have no "Error" suffix
    """A command of `execute_each` was refused, or has failed. The first such command's error is the `__cause__`.

    Attributes:
        outcomes: For each command that the call has taken from its argument, the outcome if it has succeeded, and
            otherwise None. A no-op or a repetition succeeds without a write. No further command was taken or run.
        errors: The error of each command that was refused or has failed, by its index. Only a command whose error is
            `OutcomeUnknown` may have been written. A command with neither an outcome nor an error has written nothing.
    """

    def __init__(self, outcomes: list[Outcome[Any, Any] | None], errors: dict[int, Exception]) -> None:
        first, unknown = min(errors), sum(isinstance(each, OutcomeUnknown) for each in errors.values())
        problem = describe(errors[first]) if isinstance(errors[first], RewindError) else type(errors[first]).__name__
        super().__init__(
            f"{len(outcomes) - outcomes.count(None)} commands have succeeded, {unknown} more may have been written, "
            f"and the call can be repeated with the same IDs. It ended at the command with index {first}: {problem}"
        )
        self.outcomes, self.errors = outcomes, dict(sorted(errors.items()))

    def __reduce__(self) -> tuple[type, tuple[object, ...]]:
        return type(self), (self.outcomes, self.errors)


class _BulkDeadline(Deadline):
    """A deadline that begins at its command's first turn, and stands still while any command of the job decides."""

    def __init__(self, timeout_s: float, job: BulkJob[Any, Any, Any]) -> None:
        super().__init__(timeout_s)
        self._job, self._excused_s = job, -1.0

    def begin(self) -> None:
        if self._excused_s < 0:
            self._excused_s = self._job.excused_s
            self.begin_again()

    def reset(self) -> None:
        self._excused_s = -1.0

    @property
    def end_s(self) -> float:
        return self._end_s + self._job.excused_s - self._excused_s


class _Command(NamedTuple):
    """A command, after its index in the call."""

    number: int
    request: Request
    deadline: _BulkDeadline


class BulkJob[S, E, T]:
    """One call of `execute_each`. `excused_s`: the time of all its decisions and pauses so far."""

    def __init__(
        self, executor: Executor[S, E], decide: Callable[[S, T], object], metadata: Metadata, timeout: float | None
    ) -> None:
        if not callable(decide):
            raise InvalidArgument("decide must be a function of (state, item), and comes before the commands")
        self.excused_s = 0.0
        self._executor, self._runtime, self._decide = executor, overlapping(executor.runtime), decide
        self._metadata, self._block_keys = executor.model.with_blocks(metadata)
        check_timeout(timeout_s := executor.runtime.timeout_s(timeout))
        self._timeout_s = timeout_s
        self._outcomes: list[Outcome[S, E] | None] = []
        self._errors: dict[int, Exception] = {}
        self._size_max = GROUP_COMMANDS_MAX

    async def run(self, commands: Iterable[tuple[str, T, str | UUID]]) -> list[Outcome[S, E]]:
        """Return the outcomes of the commands, or raise `BulkFailed` after the first group with an error."""
        if not isinstance(commands, Iterable) or isinstance(commands, str):  # type: ignore[redundant-expr]
            raise InvalidArgument("commands must give a tuple (stream, item, id) for each command")
        rest, size = iter(commands), FIRST_GROUP_COMMANDS
        while not self._errors and (
            group := self._next_group(rest, size, is_lazy=not isinstance(commands, Collection))
        ):
            began_s = time.thread_time() + self.excused_s
            await self._run_side_by_side(group)
            await self._repeat_alone(group, size)
            share = GROUP_S / max(time.thread_time() + self.excused_s - began_s, GROUP_S / 4)
            size = max(1, min(int(size * share), self._size_max))
        if self._errors:
            raise BulkFailed(self._outcomes, self._errors) from self._errors[min(self._errors)]
        return [outcome for outcome in self._outcomes if outcome]

    async def _run_side_by_side(self, group: dict[str, list[_Command]]) -> None:
        await self._runtime.run_all([partial(self._run_stream, name, deque(each)) for name, each in group.items()])

    async def _repeat_alone(self, group: dict[str, list[_Command]], size: int) -> None:
        """Give the streams whose commands have run out of time a turn of their own, until a command fails for good."""
        tries = Counter[int]()
        while self._errors and isinstance(error := self._errors[first := min(self._errors)], _OUT_OF_TIME):
            allowed = int(len(group) > 1)
            if isinstance(error, Overloaded) and error.limit == "rate":
                # The limit lets an append pass, and holds later ones until it is paid for. A loop would have waited
                # once for each of its commands. Smaller groups also leave room for the context's other writers.
                allowed += sum(map(bool, self._outcomes[-2 * GROUP_COMMANDS_MAX :]))
                self._size_max = size // 2
            left = {
                stream: commands[place:]
                for stream, commands in group.items()
                for place, each in enumerate(commands)
                if each.number == first
            }
            if not left or tries[first] >= allowed or not await self._is_available(*left):
                return
            tries[first] += 1
            del self._errors[first]
            for each in chain(*left.values()):
                each.deadline.reset()
            await self._run_side_by_side(left)

    async def _is_available(self, stream: str) -> bool:
        """Return whether a stream's partition answers soon. In an outage, a second try would double the job's wait."""
        with suppress(*_OUT_OF_TIME):
            await resolve(self._executor.runtime.store.version(stream, timeout=self._timeout_s / 5))
            return True
        return False

    def _next_group(self, rest: Iterator[Any], size: int, *, is_lazy: bool) -> dict[str, list[_Command]]:
        """Return the next commands by stream. A bad one, or an error of the iterator, ends the group and the job."""
        group: dict[str, list[_Command]] = {}
        try:
            for command in islice(rest, size):
                stream, checked = self._checked(command)
                group.setdefault(stream, []).append(checked)
                self._outcomes.append(None)
                if is_lazy and isinstance(command[1], Iterator):  # The next step of `groupby` would empty this item.
                    break
        except Exception as error:  # noqa: BLE001 - raised once the earlier commands have run
            self._outcomes.append(None)
            self._fail(len(self._outcomes) - 1, error)
        return group

    def _checked(self, command: Any) -> tuple[str, _Command]:
        match command:
            case (stream, item, command_id) if command_id is not None:
                keys = {(stream := check_stream(stream)): key_of(command_id, stream)}
                decide = self._timed(on_state(_with_item(self._decide, item)))
                deadline = _BulkDeadline(self._timeout_s, self)
                request = Request(keys, decide, deadline, self._metadata, self._block_keys)
                return stream, _Command(len(self._outcomes), request, deadline)
        raise InvalidArgument("give a tuple (stream, item, id) for each command: without IDs, a job cannot be repeated")

    def _timed[A, R](self, decide: Callable[[A], R]) -> Callable[[A], R]:
        def timed(entries: A) -> R:
            began_s = now_s()
            try:
                return decide(entries)
            finally:
                self.excused_s += now_s() - began_s

        return timed

    def _fail(self, number: int, error: Exception) -> None:
        raise_if_interrupt(error)
        if isinstance(error, OutcomeUnknown):
            add_advice(error, has_id=True)
        self._errors[number] = error

    async def _run_stream(self, stream: str, commands: deque[_Command]) -> None:
        """Run one stream's commands in their order, until one fails."""
        busy_streams = self._executor.busy_streams
        while commands:
            if pause_s := busy_streams.pause_s(stream):
                await self._runtime.sleep(pause_s)
                self.excused_s += pause_s
            number, request, deadline = commands[0]
            deadline.begin()
            try:
                async with self._executor.borrow(self._runtime, request) as borrowed:
                    results = await self._take_turns(stream, commands, borrowed)
                    await borrowed.end_shared_appends(self._runtime)
            except RewindError as error:
                self._fail(number, error)
                return
            await self._collect(results, commands)
            busy_streams.was_written(stream)

    async def _take_turns(
        self, stream: str, commands: deque[_Command], borrowed: Borrowed[S]
    ) -> list[Result[S, E] | Exception | None]:
        """Return the results of the first command, and of the next ones as long as they can share an append."""
        executor, runtime, lock = self._executor, self._runtime, borrowed.locks[stream]
        results: list[Result[S, E] | Exception | None] = []
        for place, (_, request, deadline) in enumerate(commands, 1):
            deadline.begin()
            has_successor = place < len(commands)
            try:
                if results:
                    command = executor.command(runtime, request, borrowed, has_successor=has_successor)
                    if not (lock.shared and command.may_join(lock.shared)):
                        break
                    result = await command.join(lock.shared)
                else:
                    result = await executor.take_turn(runtime, request, borrowed, has_successor=has_successor)
            except Exception as error:  # noqa: BLE001 - raised once the other streams have finished
                raise_if_interrupt(error)
                return [*results, error]
            results.append(result)
            # A no-op in another caller's append would have no answer if that failed, while its successor had an error.
            if not isinstance(result, Share) or result.refusal or (place == 1 and not result.has_events):
                break
        return results

    async def _collect(self, results: list[Result[S, E] | Exception | None], commands: deque[_Command]) -> None:
        """Remove the commands that have succeeded, or all after a failure. Those that have lost a race stay."""
        is_next, has_failed = True, False  # `is_next`: all earlier commands of the stream have succeeded.
        for (number, _, deadline), result in list(zip(commands, results, strict=False)):
            outcomes = result
            if isinstance(result, Share):
                try:
                    outcomes = await result.outcomes(self._runtime, deadline)
                except Exception as error:  # noqa: BLE001 - raised once the other streams have finished
                    outcomes = error
            if isinstance(outcomes, OutcomeUnknown) or (is_next and isinstance(outcomes, Exception)):
                self._fail(number, outcomes)
                has_failed = True
            if is_next and isinstance(outcomes, list):
                [self._outcomes[number]] = outcomes
                commands.popleft()
            else:
                is_next = False
        if has_failed:
            commands.clear()


def _with_item[S, T](decide: Callable[[S, T], object], item: T) -> Callable[[S], object]:
    return lambda state: decide(state, item)
