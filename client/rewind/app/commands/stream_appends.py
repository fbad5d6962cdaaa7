"""Stream appends: what the answer to an append means for the commands in it, and for the stream's cache entry.

A plain command, a guess and a shared append differ only in how they send. The rules stand here, and do no I/O:

| verdict             | a command with a key | one without | a no-op or refusal | the entry      |
|---------------------|----------------------|-------------|--------------------|----------------|
| `ACCEPTED`          | is done              | is done     | is done            | advances       |
| `ACCEPTED_UNPROVEN` | is done              | is done     | is done            | stays in doubt |
| `REPEATED`          | starts over          | is done     | starts over        | stays in doubt |
| `CONFLICT`          | starts over          | starts over | starts over        | stays in doubt |
| `FAILED`            | raises               | raises      | starts over        | stays in doubt |

Entries outlive their commands. So an entry is in doubt from the first draft on, in case no answer is ever judged. The
next command then reads the stream before it appends.
"""

import copy
import math
from enum import Enum, auto

from rewind.app.commands.entries import Draft, Folded, may_have_begun_again
from rewind.errors import EventsDeleted, WrongExpectedVersion
from rewind.events import AppendResult, RepeatedResult

CONFLICTS = (WrongExpectedVersion, EventsDeleted)  # The latter is a conflict with an event that is deleted by now.


class Verdict(Enum):
    """The meaning of an append's answer."""

    ACCEPTED = auto()
    ACCEPTED_UNPROVEN = auto()  # It came so late that the stream may have expired, and reached the same version again.
    REPEATED = auto()  # An earlier request has written the events. The stream may have gone on, or lost data, since.
    CONFLICT = auto()  # Another writer came first. A sender that catches `CONFLICTS` need not have that judged.
    FAILED = auto()  # any other error, also an unknown outcome


class StreamAppend[S]:
    """An append of drafts that were decided on a stream's entry. Call `add`, then `judge`, and then `entry` once.

    `verified_s`: when the entry is taken to have been right, if that is not its last verification.
    """

    __slots__ = ("_base", "_sent_s", "_verified_s", "answer", "expected", "parts", "stream", "verdict")

    def __init__(self, stream: str, entry: Folded[S], verified_s: float | None = None) -> None:
        self.stream, self.expected = stream, entry.version
        self.parts: list[tuple[Draft, bytes | None, Folded[S] | None]] = []  # the arguments of each `add`
        self.answer: AppendResult | BaseException | None = None
        self.verdict: Verdict | None = None
        self._base = entry
        if not entry.version:  # An empty stream is the same at all times.
            self._verified_s = math.inf
        else:
            self._verified_s = entry.freshness.verified_s if verified_s is None else verified_s

    def add(self, draft: Draft, key: bytes | None, tip: Folded[S] | None = None) -> None:
        """Add a command's draft, in one step that no interrupt divides.

        `tip` is a copy of the entry with this draft and all earlier ones. An append's only draft needs none, so that a
        lone command pickles its state only after it has won its race.
        """
        self._base.freshness.doubt()
        self.parts.append((draft, key, tip))

    def judge(self, answer: AppendResult | BaseException, sent_s: float) -> Verdict:
        """Record the answer to the request that began at `sent_s`. Call this as soon as the answer has come."""
        if isinstance(answer, BaseException):
            verdict = Verdict.CONFLICT if isinstance(answer, CONFLICTS) else Verdict.FAILED
        elif type(answer) is RepeatedResult:
            verdict = Verdict.REPEATED
        else:
            verdict = Verdict.ACCEPTED_UNPROVEN if may_have_begun_again(self._verified_s) else Verdict.ACCEPTED
        self.answer, self.verdict, self._sent_s = answer, verdict, sent_s
        return verdict

    def confirms(self, key: bytes | None, *, has_events: bool = True) -> bool:
        """Return whether a command in the append is done, with the result that it has decided."""
        if self.verdict is Verdict.REPEATED:
            # With a key, an earlier call may have written the events, and parts of them or of the state may be erased
            # by now. Without one, only this append had those events, so another decision would write them twice.
            return has_events and not key
        return self.verdict is Verdict.ACCEPTED or self.verdict is Verdict.ACCEPTED_UNPROVEN

    def entry(self) -> Folded[S]:
        """Return what the cache keeps. This changes the first entry, so take that out of the cache before the call."""
        entry, result = self._base, self.answer
        if self.verdict is not Verdict.ACCEPTED:
            return entry
        assert isinstance(result, AppendResult)
        draft, _, tip = self.parts[-1]
        if tip:
            entry = copy.copy(tip)  # Commands look at their tips without the stream's lock.
        else:
            entry.add(draft)
        first = self.expected + 1
        for draft, key, _ in self.parts:
            if key:
                entry.commands[key] = range(first, first + len(draft.events))
            first += len(draft.events)
        entry.position, entry.timestamp = result.position, result.timestamp
        entry.freshness.was_appended(self._sent_s)
        return entry
