"""Retries: the check that an append with a known sequence number repeats the one that has that number.

A process that is restored twice from one snapshot has the same session in both copies, and the same next number. The
copy that comes second must not get the first one's answer. Only a repeated number is checked, so that a first attempt
pays nothing. As between sessions, events are compared by ID, type and data.

An *outcome probe* has an append's number, its streams, and the ID of each stream's first event. Only those count.
"""

from collections.abc import Iterable, Sequence

from rewind_cluster.batches import AppendRun
from rewind_cluster.columns import ID_BYTES, Events, starts, unpack_columns, unpack_events
from rewind_cluster.protocol.client_messages import Code
from rewind_cluster.records import VERSION_MAX, RecordKind, unpack_record, unpack_run
from rewind_cluster.repetitions import FINGERPRINT_BYTES, fingerprints
from rewind_node.network.clients import Answer
from rewind_node.partition.appends.uncommitted_state import Draft, Pending, UncommittedState
from rewind_node.partition.appends.version_conflicts import Conflict
from rewind_node.partition.reads.stream_reader import (
    DuplicateIdError,
    EventsDeletedError,
    Part,
    StoredRuns,
    StreamReader,
)

Parts = list[tuple[str, bytes]]  # each stream of an append, with the fingerprints of its events


class Retries:
    """The comparisons for the appends of one run. It keeps the records that it has opened, so it must not live long."""

    def __init__(self, reader: StreamReader, uncommitted: UncommittedState, context: int) -> None:
        self._reader = reader
        self._uncommitted = uncommitted
        self._context = context
        self._stored_runs = StoredRuns()
        self._opened: tuple[Pending, list[Parts] | None] | None = None

    def repeats_applied(self, single: AppendRun, answer: Answer) -> bool:
        """Return whether an answer from the log is this append's. If its events are gone, only one in doubt may be."""
        if answer[1] != Code.OK:  # A refusal acknowledges nothing, but must not name another stream.
            return answer[1] != Code.WRONG_VERSION or answer[2] in single.streams
        _, _, versions, position, _, counts, _ = answer[:7]
        if len(versions) != len(single.streams) or not self._has_marks(single):
            return False
        watermark = self._uncommitted.watermarks.get(self._context)
        if versions and watermark and position <= watermark.position:
            return single.open
        try:
            return self._is_stored(single, versions, counts or [1] * len(versions))
        except EventsDeletedError:
            return single.open

    def _is_stored(self, single: AppendRun, last_versions: Sequence[int], counts: Sequence[int]) -> bool:
        is_probe = _is_probe(single)
        for (stream, wanted), version, count in zip(_parts_of(single), last_versions, counts, strict=True):
            if not is_probe and len(wanted) != count * FINGERPRINT_BYTES:
                return False
            try:
                part = Part(stream, version - count, wanted)
                if not self._reader.earlier_answer(self._context, [part], self._stored_runs):
                    return False
            except DuplicateIdError:
                if not is_probe:
                    return False
        return True

    def repeats_pending(self, single: AppendRun, pending: Pending, drafts: Iterable[Draft]) -> bool:
        """Return whether an append may wait for the outcome of the uncommitted one with its number."""
        if self._opened is None or self._opened[0] is not pending:
            self._opened = pending, self._appends_of(pending, drafts)
        if (appends := self._opened[1]) is None:
            return True
        number = single.first_sequence - pending.first_sequence
        return number < len(appends) and self._has_marks(single) and _repeats(single, appends[number])

    def repeats_conflict(self, single: AppendRun, conflict: Conflict) -> bool:
        """Return whether an append may wait for a conflict's answer, which is a success if its events are stored."""
        if not conflict.parts:
            return True
        parts = [(part.stream, part.fingerprints) for part in conflict.parts]
        return conflict.context == self._context and _repeats(single, parts, conflict.parts[0].named_tags)

    def _appends_of(self, pending: Pending, drafts: Iterable[Draft]) -> list[Parts] | None:
        """Return the appends of an uncommitted record: none for another context's, and None for a refusal."""
        context, packed = self._uncommitted.record_of(pending, drafts)
        if (record := unpack_record(packed)).kind == RecordKind.REFUSAL:
            return None
        if context != self._context:
            return []
        if record.kind == RecordKind.MARK:
            return [[]]
        run = unpack_run(record.payload)
        parts = _fingerprinted(run.streams, run.counts, unpack_events(record.events))
        return [parts[start:stop] for start, stop in starts(run.parts, run.append_count)]

    def _has_marks(self, single: AppendRun) -> bool:
        """Return whether an append's marks are set. They never go back, so that holds for every retry."""
        marks = self._uncommitted.marks(self._context) if single.marks else {}
        return all(value <= marks.get(name, 0) for name, value in (single.marks or {}).items())


def _is_probe(single: AppendRun) -> bool:
    return bool(single.expected) and single.expected[0] == VERSION_MAX


def _repeats(single: AppendRun, original: Parts, named: frozenset[str] = frozenset()) -> bool:
    end = ID_BYTES if _is_probe(single) else None
    parts = _parts_of(single, named)
    return [(stream, each[:end]) for stream, each in parts] == [(stream, each[:end]) for stream, each in original]


def _parts_of(single: AppendRun, named: frozenset[str] = frozenset()) -> Parts:
    if not single.streams:
        return []
    return _fingerprinted(single.streams, single.counts, unpack_columns(single.events, single.event_count), named)


def _fingerprinted(
    streams: Sequence[str], counts: Sequence[int] | None, events: Events, named: frozenset[str] = frozenset()
) -> Parts:
    bounds = starts(counts, len(streams))
    return [(stream, fingerprints(events.slice(*each), named)) for stream, each in zip(streams, bounds, strict=True)]
