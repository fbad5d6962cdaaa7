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

from contextlib import suppress
from enum import Enum, auto

from rewind.app.base.interrupts import raise_if_interrupt
from rewind.app.base.runtimes import Runtime, now_s
from rewind.app.commands.cache import Borrowed
from rewind.app.commands.entries import Draft, Folded, Freshness, Frozen, may_have_begun_again
from rewind.app.commands.first_reads import FirstReads
from rewind.app.commands.folding import Loader
from rewind.app.commands.model import Model
from rewind.app.commands.outcomes import Outcome, outcome_of_draft, unchanged
from rewind.app.commands.requests import Request
from rewind.app.commands.shared_appends import CONFLICTS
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
from rewind.events import ANY, Event, RepeatedResult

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


class _UnprovenGuessError(Exception):
    """Ends the append of a guess that has written nothing new, so that the command reads its stream."""


class SpeculativeCommand[S, E](Command[S, E]):
    """A command on one stream that may guess. It shares `paused` with the other commands of its `Commands`."""

    def __init__(
        self,
        runtime: Runtime,
        model: Model[S, E],
        loader: Loader[S, E],
        request: Request,
        borrowed: Borrowed[S],
        *,
        first_reads: FirstReads,
        paused: dict[Guess, int],
    ) -> None:
        super().__init__(runtime, model, loader, request, borrowed, first_reads=first_reads)
        [self._stream] = request.keys
        self._paused = paused
        # The error of a wrong guess's append, which may have used up the timeout.
        self._append_error: Exception | None = None

    async def run(self) -> Result[S, E]:
        """Execute the command, with a guess if one is possible and not paused."""
        if not self._unread():
            return await self._run_on_entries()
        entry = self._entries.get(self._stream)
        version = entry.version if entry else 0
        if (kind := self._possible_guess(entry, version)) is None:
            return await super().run()
        if not self._paused[kind]:
            return await self._attempt_guess(kind) or await self._run_on_entries()
        outcomes = await super().run()
        if isinstance(outcomes, list) and outcomes and outcomes[0].first_version == version + 1:
            self._paused[kind] = max(0, self._paused[kind] - 1)
        return outcomes

    def _possible_guess(self, entry: Folded[S] | None, version: int) -> Guess | None:
        """Return the kind of guess that could replace the first read, if there is one."""
        key = self._keys[self._stream]
        if entry and version and (key in entry.commands or not entry.freshness.is_provable(self._loader.era)):
            return None
        if self._request.expected == ANY:
            return Guess.UNCHANGED if version else Guess.NEW
        return Guess.EXPECTED if self._request.expected == version else None

    async def _attempt_guess(self, kind: Guess) -> list[Outcome[S, E]] | None:
        """Decide without a read. Return the outcome if the guess was right, or None to start over."""
        stream, drafts, refusal, began_s = self._stream, None, None, now_s()
        if stream not in self._entries:
            self._entries[stream] = Folded(Frozen(self._model.initial()), freshness=Freshness(era=self._loader.era))
        try:
            entries = [self._entries[stream]]
            drafts = self._drafter.drafts(self._request.decide(entries), entries)
        except Exception as error:  # noqa: BLE001 - raised once the guess is confirmed
            raise_if_interrupt(error)
            refusal = error
        if not drafts:
            try:
                outcomes = await self._confirm_guess(kind, is_slow=now_s() - began_s > SLOW_DECIDE_S)
                if outcomes and refusal is not None:
                    raise refusal
                return outcomes
            finally:
                del refusal  # avoids a reference cycle through the error's traceback
        try:
            with suppress(*CONFLICTS, _UnprovenGuessError):
                return [await self._append_guess(drafts[stream], began_s)]
        except _BEFORE_VERSION_CHECK as error:
            self._paused[kind], self._append_error, before = RIGHT_GUESSES_MIN, error, self._extents()
            await self._load(stream)  # Unlike `_read`, this reads even if the deadline has passed.
            if before == self._extents():
                raise
            return None
        self._paused[kind] = RIGHT_GUESSES_MIN
        # A conflict with `expected` must be confirmed by a linearizable read, so after such a guess the first read is
        # already linearizable.
        await self._read([stream], may_lag=kind is not Guess.EXPECTED)
        return None

    async def _append_guess(self, draft: Draft, began_s: float) -> Outcome[S, E]:
        """Append as if the stream had been read at `began_s`, or raise `_UnprovenGuessError` if it must be read."""
        stream, entry = self._stream, self._entries[self._stream]
        self._first_reads.note_append()
        entry.freshness.doubt()  # The entry stays in doubt if the append's outcome is unknown.
        expected, timeout_s = GuessedVersion(entry.version), self._deadline.request_s()
        expected.era = entry.freshness.era if entry.version else 0  # An empty stream is the same in every era.
        try:
            [result] = await self._send([(stream, draft.events, expected)], timeout_s)
        except (OutcomeUnknown, Overloaded, StorageFull, Unavailable) as error:
            if expected.era in (0, self._runtime.era()) or self._deadline.has_passed:
                raise
            if isinstance(error, OutcomeUnknown):
                return await self._resend_guess(draft, error)
            raise _UnprovenGuessError from None
        # The command is a repetition, and the events of its first outcome may have been erased since.
        if type(result) is RepeatedResult and self._keys[stream]:
            raise _UnprovenGuessError
        if entry.version and may_have_begun_again(began_s):  # The entry stays behind, as in `_append`.
            return outcome_of_draft(draft, result)
        entry.freshness.renew_lease(began_s)  # Nothing expires within an era, or before a stream has begun.
        return self._accept(stream, draft, result, began_s)

    async def _resend_guess(self, draft: Draft, unknown: OutcomeUnknown) -> Outcome[S, E]:
        """Repeat an append that was in doubt when its era ended, if the stream still has the entry's last event.

        Raises `_UnprovenGuessError` only if the first append has certainly not taken effect, because the command then
        decides again. While that is in doubt, it raises `unknown`.
        """
        stream, entry = self._stream, self._entries[self._stream]
        last: list[Event] = []
        try:
            timeout_s = self._deadline.request_s()
            reader = self._runtime.store.read(stream, after=entry.version - 1, limit=1, timeout=timeout_s)
            await self._runtime.consume(reader, last.append)
            if [(event.position, event.timestamp) for event in last] != [(entry.position, entry.timestamp)]:
                raise _UnprovenGuessError  # The entry's last event is lost, and so is any that followed it.
            try:
                [result] = await self._send([(stream, draft.events, entry.version)], self._deadline.request_s())
            except CONFLICTS:
                raise _UnprovenGuessError from None
            if type(result) is not RepeatedResult or not self._keys[stream] or self._request.cause:
                return outcome_of_draft(draft, result)
            await self._read([stream])  # An earlier call may have written it, and its state may be erased by now.
            if self._keys[stream] in self._entries[stream].commands and (outcomes := await self._repeat()):
                return outcomes[0]
        except RewindError as error:
            # This error would say that nothing was written, but the first append is still in doubt.
            raise unknown from error
        raise unknown

    async def _confirm_guess(self, kind: Guess, *, is_slow: bool) -> list[Outcome[S, E]] | None:
        """End a command that appends nothing, or return None to start over because its guess was wrong."""
        before = self._extents()
        # A stream that is not cached probably exists, so the command may yet append.
        await self._read(self._keys, may_lag=kind is Guess.NEW and self._may_lag())
        if before != self._extents() or not await self._confirm():
            if is_slow:
                self._paused[kind] = RIGHT_GUESSES_MIN
            return None
        return [unchanged(self._entries[self._stream])]

    async def _append(self, drafts: dict[str, Draft], *, may_share: bool) -> Result[S, E] | None:
        if self._append_error and self._deadline.has_passed:
            raise self._append_error
        return await super()._append(drafts, may_share=may_share)
