"""What became of appends whose outcome is unknown, for those who append the same again.

Nodes know an append again by its events' IDs, if it expects a version. One that takes any version they know by its
number alone, and no number may stay open for long: it would hold up the session's window. So the writer asks how such
an append ended, with one more copy under its number, a small one that expects a version which no stream has. Either the
append has taken effect, and the answer to it is the first one. Or the copy is refused for good, and every other copy
with it: the same events may then go out under a new number.

What has taken effect is remembered for a minute. Who appends it again goes out expecting the version that it found, and
so is known by its IDs. Who appends again what is still asked about waits for the answer.
"""

from collections import deque
from collections.abc import Iterable
from itertools import islice

from rewind.core.append import Append, Key
from rewind.core.requests import Call
from rewind.errors import OutcomeUnknown
from rewind_cluster.client_messages import SESSION_WINDOW
from rewind_cluster.columns import ID_BYTES, Events
from rewind_cluster.records import VERSION_MAX

KNOWN_US = 60_000_000  # as long as the same event objects are known again, see `rewind.engine.deduplication`
WRITTEN_MAX = 16_384  # as many as a store has under way
NO_VERSION = VERSION_MAX  # no stream has it
PART_BYTES = 64  # of a question, about


def outcome_unknown(append: Append, why: str, *, is_asked: bool = False) -> OutcomeUnknown:
    """Return the error of an append that may have been written. `is_asked`: whether its store finds out."""
    if append.asker is not None:
        repeats, caller = append.asker
        repeats.told(append, caller)
    again = "append the same event objects again within a minute, or this error's parts"
    if append.idempotent:
        advice = "append it again with idempotent=True, at any time and from anywhere, and it takes effect once"
    elif append.marks:
        advice = "append it again with the same marks, and it takes effect once: StaleMark says that they are set"
    elif append.is_conditional:
        advice = f"{again} at any time and from anywhere, and it takes effect once"
    elif is_asked:
        advice = (
            f"{again}, and it takes effect once; later read the stream first, for with ANY they could stand there twice"
        )
    else:
        advice = "read the stream first, for appended again with ANY they could stand there twice"
    tried = f"{append.what()} (partition {append.partition}): sent, and no answer within {append.timeout_us / 1e6:g} s"
    return OutcomeUnknown(f"{tried} ({why}); it may have been written: {advice}", append.parts)


class OutcomeProbe(Append):
    """Asks how an append ended that took any version. Nobody waits for it: it is not among the calls that end."""

    __slots__ = ("counts", "subject")

    def __init__(self, append: Append, now_us: int) -> None:
        parts = tuple(
            (stream, NO_VERSION, Events(events.ids[:ID_BYTES], events.types[:1], (b"",), None))
            for stream, _, events in append.parts
        )
        super().__init__(parts, len(parts) * PART_BYTES, append.partition, append.origin, KNOWN_US, append.many)
        self.deadline_us = now_us + KNOWN_US
        self.sequence, self.open = append.sequence, append.open
        self.subject = append.key
        self.counts = [events.event_count for _, _, events in append.parts]


def _versions_before(append: Append, counts: list[int]) -> list[int]:
    """Return the version that each part of an append has found, from its result."""
    results = append.result if append.many else [append.result]
    return [result.version - count for result, count in zip(results, counts, strict=True)]


class InDoubtAppends:
    """The appends of one writer that are asked about, and those of them that have taken effect, by what they are."""

    def __init__(self) -> None:
        self.asked: dict[Key, OutcomeProbe] = {}
        self.written: dict[Key, tuple[list[int], int]] = {}  # the version that each part found, and until when

    def ask(self, append: Append, now_us: int) -> OutcomeProbe | None:
        """Return the question how an append ended that is given up, None where it is not needed, or asked already."""
        if not append.open or append.is_conditional or type(append) is OutcomeProbe or append.key in self.asked:
            return None
        question = self.asked[append.key] = OutcomeProbe(append, now_us)
        return question

    def renew(self, waiting: Iterable[Append]) -> None:
        """Let questions live as long as somebody waits for the answer, and then as long as he may try again."""
        for append in waiting:
            question = self.asked.get(append.key)
            if question is not None:
                question.deadline_us = max(question.deadline_us, append.deadline_us + KNOWN_US)

    def concern(self, append: Append) -> bool:
        """Return whether an earlier attempt at an append has taken effect, or may have."""
        return append.key in self.asked or append.key in self.written

    def learn(self, ended: Iterable[Call]) -> list[Call]:
        """Take in what was answered to questions, and return the other calls."""
        others = []
        for call in ended:
            if type(call) is not OutcomeProbe:
                others.append(call)
                continue
            if self.asked.get(call.subject) is call:
                del self.asked[call.subject]
            if call.error is None:
                self.written[call.subject] = _versions_before(call, call.counts), call.deadline_us + KNOWN_US
        return others

    def remember(self, append: Append, now_us: int) -> None:
        """Record an append that has taken effect, though its caller got `OutcomeUnknown`."""
        if not append.is_conditional:
            counts = [events.event_count for _, _, events in append.parts]
            self.written[append.key] = _versions_before(append, counts), now_us + 2 * KNOWN_US

    def ready(self, waiting: deque[Append], now_us: int) -> int:
        """Return how many of those who wait for a number may have one: the others are behind one that is asked about.

        One that has taken effect already expects from here on the version that it found.
        """
        ready = 0
        for append in islice(waiting, SESSION_WINDOW):
            if append.key in self.asked:
                break
            if append.key in self.written:
                self._expect_found(append)
            ready += 1
        self._forget_old(now_us)
        return ready

    def _expect_found(self, append: Append) -> None:
        found, _ = self.written.pop(append.key)
        known = found, append.deadline_us + KNOWN_US
        self.written[append.key] = known
        append.parts = tuple(
            (stream, version, events) for (stream, _, events), version in zip(append.parts, found, strict=True)
        )
        self.written[append.key] = known  # for `concern`

    def _forget_old(self, now_us: int) -> None:
        while self.written:
            oldest = next(iter(self.written))
            if self.written[oldest][1] > now_us and len(self.written) <= WRITTEN_MAX:
                break
            del self.written[oldest]
