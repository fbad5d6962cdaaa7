"""Speculative commands: a command on one stream *guesses* instead of its first read.

It decides on a cache entry that was right within five seconds, or else on the initial state. The append's version
or a linearizable read confirms the guess.

A version proves an entry right only within an *era*: a period in which each version of a stream stands for the same
events. Expiry and a revert of disks use versions again, so the client begins a new era whenever it may have missed
one, as after a lost connection. Era 0 proves nothing. The append of a guess is not sent after its era has ended.

| what happens to the guess                              | it is    | next step                                  |
|--------------------------------------------------------|----------|--------------------------------------------|
| no-op or refusal, and the read finds no change         | right    | return or raise it                         |
| no-op or refusal, and the read finds a change          | wrong    | start over; pause if `decide` was slow     |
| its append succeeds                                    | right    | return the outcome                         |
| that conflicts, or repeats a call with the same key    | wrong    | pause, read, start over                    |
| its era ends before the deadline, with nothing written | unproven | pause, read, start over                    |
| the same, but the append may have been written         | unproven | `_resend_guess`                            |
| another error of `_BEFORE_VERSION_CHECK`               | unproven | pause, read; raise if nothing has changed  |
| any other error                                        | unproven | raise it                                   |

While a kind of guess is *paused*, commands read first, and count down the guesses that would have been right.
"""

from enum import Enum, auto

from rewind.app.base.interrupts import raise_if_interrupt
from rewind.app.base.runtimes import Runtime, now_s
from rewind.app.commands.cache import Borrowed
from rewind.app.commands.entries import Draft, Folded, Freshness, Frozen
from rewind.app.commands.model import Model
from rewind.app.commands.outcomes import START_OVER, Outcome, StartOver, outcome_of_draft, unchanged
from rewind.app.commands.requests import Request
from rewind.app.commands.stream_appends import CONFLICTS, StreamAppend, Verdict
from rewind.app.commands.stream_commands import Command, Result
from rewind.core.appends.append import GuessedVersion
from rewind.errors import (
    AccessDenied,
    InvalidArgument,
    OutcomeUnknown,
    Overloaded,
    RewindError,
    StorageFull,
    TooLarge,
    Unavailable,
)
from rewind.events import ANY, Event

# A wrong guess costs about as much as a right guess saves. After a wrong guess, commands read first, until this many
# guesses would have been right. So where processes share their streams, few commands pay for a wrong guess.
RIGHT_GUESSES_MIN = 8
SLOW_DECIDE_S = 0.005  # A wrong guess that appends nothing counts only if it has wasted this much time.

# An append can fail with these errors before its version is checked, so they may hide a conflict.
_BEFORE_VERSION_CHECK = (AccessDenied, InvalidArgument, Overloaded, StorageFull, TooLarge)


class Guess(Enum):
    """The kinds of guesses of speculative commands. A wrong guess pauses only the guesses of its own kind."""

    UNCHANGED = auto()  # The cache is current.
    NEW = auto()  # A stream that is not cached does not exist.
    EXPECTED = auto()  # The caller's version is current, and is that of the cache or of a new stream.


def no_pauses() -> dict[Guess, int]:
    """Return, for each kind, how many more guesses would have had to be right before guessing resumes: none."""
    return dict.fromkeys(Guess, 0)


class Speculation[S, E]:
    """The guess of a command on one stream. Unless that is right, `command` goes on as usual.

    It shares `paused` with the other commands of its `Commands`.
    """

    def __init__(
        self,
        runtime: Runtime,
        model: Model[S, E],
        request: Request,
        borrowed: Borrowed[S],
        command: Command[S, E],
        paused: dict[Guess, int],
    ) -> None:
        self._runtime = runtime
        self._model = model
        self._request = request
        self._borrowed = borrowed
        self._command = command
        self._reads = command.reads
        self._paused = paused
        [(self._stream, self._key)] = request.keys.items()

    async def run(self) -> Result[S, E]:
        """Do what `Command.run` does, with a guess if one is possible and not paused."""
        command = self._command
        if not self._reads.unread():
            return await command.run_on_entries()
        entry = self._borrowed.entries.get(self._stream)
        version = entry.version if entry else 0
        if (kind := self._possible_guess(entry, version)) is None:
            return await command.run()
        if not self._paused[kind]:
            guessed = await self._attempt_guess(kind)
            return await command.run_on_entries() if guessed is START_OVER else guessed
        result = await command.run()
        if isinstance(result, list) and result[0].first_version == version + 1:
            self._paused[kind] = max(0, self._paused[kind] - 1)
        return result

    def _possible_guess(self, entry: Folded[S] | None, version: int) -> Guess | None:
        """Return the kind of guess that could replace the first read, if there is one."""
        era = self._reads.loader.era
        if entry and version and (self._key in entry.commands or not entry.freshness.is_provable(era)):
            return None
        if self._request.expected == ANY:
            return Guess.UNCHANGED if version else Guess.NEW
        return Guess.EXPECTED if self._request.expected == version else None

    async def _attempt_guess(self, kind: Guess) -> list[Outcome[S, E]] | StartOver:
        """Decide without a read, and append or confirm the decision. Before `START_OVER`, read the stream."""
        stream, entries, drafts, refusal, began_s = self._stream, self._borrowed.entries, None, None, now_s()
        if stream not in entries:
            entries[stream] = Folded(Frozen(self._model.initial()), freshness=Freshness(era=self._reads.loader.era))
        try:
            guess = [entries[stream]]
            drafts = self._command.drafter.drafts(self._request.decide(guess), guess)
        except Exception as error:  # noqa: BLE001 - raised once the guess is confirmed
            raise_if_interrupt(error)
            refusal = error
        if drafts:
            return await self._append_or_read(kind, drafts[stream], began_s)
        try:
            if not await self._confirm_guess(kind, is_slow=now_s() - began_s > SLOW_DECIDE_S):
                return START_OVER
            outcome = unchanged(entries[stream])
            if refusal is not None:
                raise refusal
            return [outcome]
        finally:
            del refusal  # avoids a reference cycle through the error's traceback

    async def _confirm_guess(self, kind: Guess, *, is_slow: bool) -> bool:
        """Read the stream for a command that appends nothing, and return whether its guess was right."""
        reads, before = self._reads, self._reads.extents()
        # A stream that is not cached probably exists, so the command may yet append.
        await reads.read([self._stream], may_lag=kind is Guess.NEW and reads.may_lag())
        is_right = before == reads.extents() and await reads.confirm()
        if is_slow and not is_right:
            self._paused[kind] = RIGHT_GUESSES_MIN
        return is_right

    async def _append_or_read(self, kind: Guess, draft: Draft, began_s: float) -> list[Outcome[S, E]] | StartOver:
        """Append a guess. If that writes nothing new, pause its kind and read the stream."""
        reads = self._reads
        try:
            if (outcome := await self._append_guess(draft, began_s)) is not START_OVER:
                return [outcome]
        except _BEFORE_VERSION_CHECK as error:
            self._paused[kind], self._command.late_error, before = RIGHT_GUESSES_MIN, error, reads.extents()
            await reads.read_even_if_late(self._stream)
            if before == reads.extents():
                raise
            return START_OVER
        self._paused[kind] = RIGHT_GUESSES_MIN
        # A conflict with `expected` must be confirmed by a linearizable read, so after such a guess the first read is
        # already linearizable.
        await reads.read([self._stream], may_lag=kind is not Guess.EXPECTED)
        return START_OVER

    async def _append_guess(self, draft: Draft, began_s: float) -> Outcome[S, E] | StartOver:
        """Append as if the stream had been read at `began_s`."""
        entry, deadline = self._borrowed.entries[self._stream], self._request.deadline
        self._reads.first_reads.note_append()
        append = StreamAppend(self._stream, entry, verified_s=began_s)
        append.add(draft, self._key)
        expected, timeout_s = GuessedVersion(entry.version), deadline.request_s()
        expected.era = entry.freshness.era if entry.version else 0  # An empty stream is the same in every era.
        try:
            [result] = await self._borrowed.append(self._runtime, [(self._stream, draft.events, expected)], timeout_s)
        except CONFLICTS:
            return START_OVER
        except (OutcomeUnknown, Overloaded, StorageFull, Unavailable) as error:
            if expected.era in (0, self._runtime.era()) or deadline.has_passed:
                raise
            return await self._resend_guess(append, draft, error) if isinstance(error, OutcomeUnknown) else START_OVER
        if append.judge(result, began_s) is Verdict.ACCEPTED:
            entry.freshness.renew_lease(began_s)  # Nothing expires within an era, or before a stream has begun.
        self._borrowed.finish(append)
        return outcome_of_draft(draft, result) if append.confirms(self._key) else START_OVER

    async def _resend_guess(
        self, append: StreamAppend[S], draft: Draft, unknown: OutcomeUnknown
    ) -> Outcome[S, E] | StartOver:
        """Repeat an append that was in doubt when its era ended, if the stream still has the entry's last event.

        Returns `START_OVER` only if the first append has certainly not taken effect, and raises `unknown` while that is
        in doubt. The append is not finished, so that the entry of the earlier era stays in doubt.
        """
        stream, deadline = self._stream, self._request.deadline
        try:
            if not await self._has_last_event():
                return START_OVER  # Any event that followed it is lost too.
            parts, sent_s = [(stream, draft.events, append.expected)], now_s()
            try:
                [result] = await self._borrowed.append(self._runtime, parts, deadline.request_s())
            except CONFLICTS:
                return START_OVER
            append.judge(result, sent_s)
            if append.confirms(self._key) or self._request.cause:  # A reactor does not use the outcome.
                return outcome_of_draft(draft, result)
            await self._reads.read([stream])
            is_written = self._key in self._borrowed.entries[stream].commands
            if is_written and isinstance(outcomes := await self._reads.first_outcomes(), list):
                return outcomes[0]
        except RewindError as error:
            # This error would say that nothing was written, but the first append is still in doubt.
            raise unknown from error
        raise unknown

    async def _has_last_event(self) -> bool:
        """Return whether the stream still has the last event of its entry."""
        entry, timeout_s = self._borrowed.entries[self._stream], self._request.deadline.request_s()
        last: list[Event] = []
        reader = self._runtime.store.read(self._stream, after=entry.version - 1, limit=1, timeout=timeout_s)
        await self._runtime.consume(reader, last.append)
        return [(event.position, event.timestamp) for event in last] == [(entry.position, entry.timestamp)]
