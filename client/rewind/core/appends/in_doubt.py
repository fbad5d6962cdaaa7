"""In-doubt appends: finding out their outcome, so that an application's retry is deduplicated.

An append is in doubt if it timed out and may have been written. The application may then retry it, in a new call with a
new sequence number. That is safe for an append with an expected version, which nodes deduplicate by
its event IDs. But they deduplicate one with `expected=ANY` only by its sequence number. The writer cannot keep that
number for a retry, because it may send only `SESSION_WINDOW` numbers from its lowest unresolved one on.

So the writer sends an *outcome probe* at once: a small append with the same sequence number. It expects a version that
no stream has, and so never writes anything. A retry of the append waits for the probe's answer:

- If the append has taken effect, the node returns its original result, which is remembered for a minute. A retry is
  changed to expect the stream's version before the original, so that nodes deduplicate it by its IDs.
- Otherwise the node rejects that sequence number permanently, and a retry can be sent under a new one.
"""

from collections import deque
from collections.abc import Iterable
from itertools import islice
from typing import NamedTuple

from rewind.advice import RUN_AGAIN, Advice, advised
from rewind.core.appends.append import Append, Key
from rewind.core.base.requests import Call
from rewind.errors import OutcomeUnknown
from rewind_cluster.columns import ID_BYTES, Events
from rewind_cluster.protocol.client_messages import SESSION_WINDOW
from rewind_cluster.records import VERSION_MAX

REMEMBER_US = 60_000_000  # as long as the same event objects are deduplicated, see `rewind.engine.deduplication`
WRITTEN_MAX = 16_384  # as many as a client can have in flight
NO_VERSION = VERSION_MAX  # no stream has it
PART_BYTES = 64  # approximate size of one part of a probe
REPEAT_APPEND = "read the stream first; a repetition takes effect once only if both have the same --id and --expected N"
ONCE_WHILE_KEPT = "while its events are kept, it takes effect once"


def outcome_unknown(append: Append, reason: str, *, is_probed: bool = False) -> OutcomeUnknown:
    """Return the error of an append that may have been written. `is_probed`: the client probes its outcome."""
    if append.submitter is not None:
        deduplicator, caller = append.submitter
        deduplicator.record_unknown(append, caller)
    waited = f"sent, and no answer within {append.timeout_us / 1e6:g} s ({reason})"
    return with_advice(append, f"{append.describe()} (partition {append.partition}): {waited}", is_probed=is_probed)


def with_advice(append: Append, text: str, *, is_probed: bool) -> OutcomeUnknown:
    """Return an error that says `text` and how to retry the append, with the parts and marks that a retry may use."""
    retried = () if append.deletion or append.condition else (append.parts, append.marks)
    advice = Advice(_retry_advice(append, is_probed=is_probed), cli=RUN_AGAIN if append.deletion else REPEAT_APPEND)
    return advised(OutcomeUnknown(f"{text}; it may have been written:", *retried), advice)


def _retry_advice(append: Append, *, is_probed: bool) -> str:
    if append.deletion:
        return "call again"
    if append.condition:
        again = "repeat the call with the same event objects and condition, in this thread or task, within a minute"
        advice = f"{again}, and it takes effect once" if is_probed or append.expects_versions else "read again first"
        return f"{advice}; this error has no parts, because they would be appended without the condition"
    if append.idempotent:
        return f"append it again with idempotent=True, from any process; {ONCE_WHILE_KEPT}"
    if append.marks:
        again = "append it again with the same marks, or this error's parts with its marks"
        return f"{again}, and it takes effect once: StaleMark says that they are set"
    objects = "the same event objects to this client, in this thread or task, within a minute"
    if append.expects_versions:
        return f"append this error's parts from any process, or {objects}; {ONCE_WHILE_KEPT}"
    return (
        f"append {objects}, or this error's parts in any thread, and it takes effect once; later or with another "
        "client read the stream first, as with ANY they could be written twice"
        if is_probed
        else "read the stream first, because appended again with ANY they could be written twice"
    )


class OutcomeProbe(Append):
    """A probe for the outcome of an append with `expected=ANY`. No caller waits for it.

    `original_key`: the deduplication key of that append. `counts`: its number of events in each part.
    """

    __slots__ = ("counts", "original_key")

    def __init__(self, append: Append, now_us: int) -> None:
        parts = tuple(
            (stream, NO_VERSION, Events(events.ids[:ID_BYTES], events.types[:1], (b"",), None))
            for stream, _, events in append.parts
        )
        super().__init__(parts, len(parts) * PART_BYTES, append.partition, append.origin, REMEMBER_US, append.many)
        self.deadline_us = now_us + REMEMBER_US
        self.sequence, self.open = append.sequence, append.open
        self.original_key = append.key
        self.counts = [events.event_count for _, _, events in append.parts]


class _Written(NamedTuple):
    versions_before: list[int]
    expires_us: int


def _versions_before(append: Append, counts: list[int]) -> list[int]:
    """Return each part's stream version just before the append, computed from its result."""
    results = append.result if append.many else [append.result]
    return [result.version - count for result, count in zip(results, counts, strict=True)]


class InDoubtAppends:
    """One writer's appends whose outcome is being probed, and those found to be written, by deduplication key."""

    def __init__(self) -> None:
        self.probes: dict[Key, OutcomeProbe] = {}
        self.written: dict[Key, _Written] = {}  # The oldest entries come first.

    def start_probe(self, append: Append, now_us: int) -> OutcomeProbe | None:
        """Return a probe for an expired append, or None if none is needed or one is already pending."""
        # `open` is empty if every attempt was refused, so that the append is known not to be written.
        if not append.open or append.expects_versions or type(append) is OutcomeProbe or append.key in self.probes:
            return None
        probe = self.probes[append.key] = OutcomeProbe(append, now_us)
        return probe

    def renew(self, waiting: Iterable[Append]) -> None:
        """Extend the deadline of probes while a retry waits for them, and for as long as another retry can follow."""
        for append in waiting:
            probe = self.probes.get(append.key)
            if probe is not None:
                probe.deadline_us = max(probe.deadline_us, append.deadline_us + REMEMBER_US)

    def is_known(self, append: Append) -> bool:
        """Return whether an earlier attempt at an append has taken effect, or may have."""
        return append.key in self.probes or append.key in self.written

    def learn(self, completed: Iterable[Call]) -> list[Call]:
        """Record the results of probes, and return the other calls."""
        others = []
        for call in completed:
            if type(call) is not OutcomeProbe:
                others.append(call)
                continue
            if self.probes.get(call.original_key) is call:
                del self.probes[call.original_key]
            if call.error is None:
                versions = _versions_before(call, call.counts)
                self.written[call.original_key] = _Written(versions, call.deadline_us + REMEMBER_US)
        return others

    def remember(self, append: Append, now_us: int) -> None:
        """Record an append that has taken effect, though its caller got `OutcomeUnknown`."""
        if not append.expects_versions:
            counts = [events.event_count for _, _, events in append.parts]
            self.written[append.key] = _Written(_versions_before(append, counts), now_us + 2 * REMEMBER_US)

    def ready(self, waiting: deque[Append], now_us: int) -> int:
        """Return how many waiting appends can get a sequence number: those before the first with a pending probe.

        An append that is already written is changed to expect the versions that preceded it.
        """
        ready = 0
        for append in islice(waiting, SESSION_WINDOW):
            if append.key in self.probes:
                break
            if append.key in self.written:
                self._expect_original_versions(append)
            ready += 1
        self._forget_old(now_us)
        return ready

    def _expect_original_versions(self, append: Append) -> None:
        """Make a retry expect the versions before the original. That changes its key, so both keys are remembered."""
        original_key = append.key
        versions = self.written.pop(original_key).versions_before
        append.parts = tuple(
            (stream, version, events) for (stream, _, events), version in zip(append.parts, versions, strict=True)
        )
        self.written[original_key] = self.written[append.key] = _Written(versions, append.deadline_us + REMEMBER_US)

    def _forget_old(self, now_us: int) -> None:
        while self.written:
            oldest = next(iter(self.written))
            if self.written[oldest].expires_us > now_us and len(self.written) <= WRITTEN_MAX:
                break
            del self.written[oldest]
