"""Version conflicts, stale marks and failed conditions: linearizable refusals, and deduplication by event ID.

A *mark* is a named number that an append advances together with its events. It is *stale* if the append's value is not
above the stored one. An append with a stale mark is refused like one with a wrong expected version.

A leader that finds an unexpected version may have validated against log entries that will never be committed, or may
have been deposed without knowing it. So a refusal waits until the entry that decided it has been committed and applied,
and a read-index round begun after the request has succeeded. If the request then repeats the events after `expected`,
the leader returns the original result instead. If an ID is stored with other content or tags, the refusal names that
ID. If those events are deleted or erased, nothing can be compared, and the refusal says so.

A deletion of a version that its stream has not reached is refused in the same way, because that depends on the state.
A repeated deletion is recognized by its tombstone's type and data, because its caller cannot choose the event ID.

A refusal promises that the append will never be written. But if the request is a retry, an unanswered earlier attempt
may still be in transit, and could be accepted later. So the refusal of such a request is first logged under its
sequence number, and then applies to every attempt. Retries that arrive in the meantime wait for the same answer. A
logged refusal names no event ID, because it could outlast the erasure of that event.
"""

from collections.abc import Mapping
from dataclasses import dataclass

from rewind_cluster.batches import AppendRun
from rewind_cluster.columns import ID_BYTES, starts, unpack_columns, unpack_events
from rewind_cluster.deletion.requests import DeletionRequest
from rewind_cluster.errors import TooLargeError
from rewind_cluster.names import MARKS_MAX
from rewind_cluster.protocol.client_messages import Code
from rewind_cluster.records import Refusal
from rewind_cluster.repetitions import FINGERPRINT_BYTES, fingerprints, named_tags
from rewind_node.network.clients import Answer, SendEpoch
from rewind_node.partition.appends.uncommitted_state import Waiter
from rewind_node.partition.applied.applying import EventIndex
from rewind_node.partition.applied.mismatch import Mismatch
from rewind_node.partition.reads.stream_reader import (
    DuplicateIdError,
    EventsDeletedError,
    OtherTagsError,
    Part,
    StoredRuns,
    StreamReader,
)


def stale_mark(wanted: Mapping[str, int], marks: Mapping[str, int]) -> Mismatch | None:
    """Return the first of `wanted` that would not advance, if any. Raises `TooLargeError` if too many are new."""
    if len(marks) + sum(name not in marks for name in wanted) > MARKS_MAX:
        raise TooLargeError(f"{MARKS_MAX} marks are the limit of a context in one partition; reuse existing marks")
    for name, value in wanted.items():
        if value <= marks.get(name, 0):
            return Mismatch(Code.STALE_MARK, name, expected=value, actual=marks[name])
    return None


@dataclass(slots=True, eq=False)
class Conflict:
    """A pending refusal. It waits until read-index round `round` has succeeded and log index `after` is applied."""

    context: int
    session: int
    sequence: int
    low: int  # The request's low-water mark: the client has the answers to all lower sequence numbers.
    open: bool  # an earlier attempt is in doubt, so the refusal must be logged
    parts: list[Part]  # The request's streams, each with its expected version and the fingerprints of its events.
    mismatch: Mismatch
    waiters: list[Waiter]
    marks: Mapping[str, int]  # The values to which the request would advance marks.
    deletion: DeletionRequest | None
    round: int = 0
    after: int = 0

    @classmethod
    def of(cls, send_epoch: SendEpoch, single: AppendRun, context: int, low: int, mismatch: Mismatch) -> Conflict:
        """Return the refusal of one append. It keeps fingerprints, to find out later whether the events are stored."""
        parts = []
        if single.streams and not mismatch.is_of_condition:  # A condition fails only if all versions are as expected.
            named = named_tags(single.condition)
            events = fingerprints(unpack_columns(single.events, single.event_count), named)
            bounds = starts(single.counts, len(single.streams))
            parts = [
                Part(stream, expected, events[start * FINGERPRINT_BYTES : stop * FINGERPRINT_BYTES], named)
                for stream, expected, (start, stop) in zip(single.streams, single.expected, bounds, strict=True)
            ]
        sequence = single.first_sequence
        waiters = [(send_epoch, sequence, sequence)]
        marks = single.marks or {}
        return cls(
            context, send_epoch.session, sequence, low, single.open, parts, mismatch, waiters, marks, single.deletion
        )

    def join(self, waiter: Waiter, *, is_open: bool) -> None:
        """Let a retry of the request wait for the same answer."""
        self.waiters.append(waiter)
        self.open = self.open or is_open

    @property
    def refusal(self) -> Refusal:
        """The record that refuses every attempt of the request."""
        return self.mismatch.refusal(self.session, self.sequence, self.low)

    def answer(self, reader: StreamReader, runs: StoredRuns, index: EventIndex) -> Answer:
        """Return the original result if an earlier append has stored the same events, and otherwise the refusal.

        The earlier append must also have advanced the marks that the request names.
        """
        marks = index.marks.of(self.context)
        parts = self._as_earlier_deletion(reader, index) or self.parts
        may_be_stored = self.parts and all(value <= marks.get(name, 0) for name, value in self.marks.items())
        try:
            earlier = reader.earlier_answer(self.context, parts, runs) if may_be_stored else None
        except OtherTagsError as error:
            # Logged, it would become a conflict. A client with an attempt in doubt reports an unknown outcome instead.
            self.open = False
            return [self.sequence, *error.answer]
        except DuplicateIdError as error:
            earlier, self.mismatch = None, self.mismatch._replace(duplicate_id=error.event_id.hex())
        except EventsDeletedError as error:
            earlier = None
            if self.mismatch.code is not Code.STALE_MARK:  # A stale mark already shows that the work is done.
                self.mismatch = Mismatch(Code.EVENTS_DELETED, error.stream, error.expected, error.first_version)
        return [self.sequence, *(earlier or self.mismatch.answer(logged=False))]

    def _as_earlier_deletion(self, reader: StreamReader, index: EventIndex) -> list[Part] | None:
        """Return the request's part with the stored tombstone's ID, if it repeats a deletion that has taken effect."""
        if self.deletion is None or not self.deletion.may_be_retry:
            return None
        ((stream, expected, wanted, _),) = self.parts
        if not self.deletion.version_needed <= expected < index.head(self.context, stream):
            return None
        # An ordinary event can look like a tombstone, so the deletion's effect is checked too.
        deletions = index.deletions.of(self.context, stream)
        if deletions is None or not deletions.includes(self.deletion.record(stream, expected + 1)):
            return None
        following = reader.chunk(self.context, stream, expected, 1, 1, reverse=False).appends[0]
        stored = fingerprints(unpack_events(following.events).slice(0, 1))
        return [Part(stream, expected, stored)] if stored[ID_BYTES:] == wanted[ID_BYTES:] else None


class Conflicts:
    """The pending refusals of one partition, by session and sequence number.

    Usually there are none. The leader checks for them at every step, so it reads the fields directly, without a call:

    - `pending`: all of them.
    - `new_in_turn`: those added in this turn of the event loop. `close_turn` gives them their read-index round.
    - `highest`: for each session, an upper bound on the sequence numbers of its pending refusals. An append above it
      cannot be a retry of one of them, so the leader need not look it up.
    """

    def __init__(self) -> None:
        self.pending: dict[tuple[int, int], Conflict] = {}
        self.highest: dict[int, int] = {}
        self.new_in_turn: list[Conflict] = []

    def add(self, conflict: Conflict) -> None:
        """Add a request that is to be refused."""
        self.pending[conflict.session, conflict.sequence] = conflict
        self.highest[conflict.session] = max(conflict.sequence, self.highest.get(conflict.session, 0))
        self.new_in_turn.append(conflict)

    def close_turn(self, number: int, last_index: int) -> None:
        """Let this turn's conflicts wait for read-index round `number` and for the log up to `last_index`."""
        for conflict in self.new_in_turn:
            conflict.round, conflict.after = number, last_index
        self.new_in_turn = []

    def ready(self, confirmed_round: int, applied: int) -> list[Conflict]:
        """Return the conflicts whose read-index round has succeeded and whose entries are applied."""
        return [each for each in self.pending.values() if 0 < each.round <= confirmed_round and each.after <= applied]

    def end(self, conflict: Conflict) -> None:
        """Remove a conflict whose answer is known."""
        del self.pending[conflict.session, conflict.sequence]
        if not self.pending:
            self.highest.clear()

    def resign(self) -> list[Waiter]:
        """Return all waiters, because this replica no longer leads."""
        return [waiter for conflict in self.pending.values() for waiter in conflict.waiters]
