"""The state of one append in the core, and the packing of appends into runs.

A run is a record batch that a node decodes, validates, stores and answers as a whole, see `rewind_cluster.columns`.
An append has one *part* for each stream that it writes. `rewind.core.appends.writer` numbers, sends and retries
appends.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import partial, reduce
from itertools import accumulate, chain, repeat
from operator import add, attrgetter, iadd
from typing import TYPE_CHECKING, Any, Protocol
from weakref import ref

from rewind.core.base.requests import Call
from rewind.events import AppendResult, NewEvent
from rewind.tokens import Origin
from rewind_cluster.batches import AppendRun
from rewind_cluster.columns import Counts, Events, pack_events
from rewind_cluster.fast import native_fast_path
from rewind_cluster.protocol.client_messages import ANY_VERSION

if TYPE_CHECKING:
    from rewind_cluster.deletion.requests import DeletionRequest
    from rewind_cluster.queries import ConditionRow

RUN_BYTES_TARGET = 64 * 1024  # a larger run is closed, because a node decodes a whole run to read one event
NAMES_SHOWN_MAX = 3  # an error names at most this many streams and marks; an append may have thousands
ANSWER_US = 50_000  # an answer nearly always comes sooner, with slow disks and busy nodes too

_SIZE, _OPEN, _SINGLE = map(attrgetter, ("size", "open", "single"))
_EXTRAS = attrgetter("marks", "deletion", "condition")
_RESULT = partial(tuple.__new__, AppendResult)  # like `AppendResult._make`, without the cost of a Python call

Part = tuple[str, int, Events]  # stream, expected version, events
Given = NewEvent | tuple[NewEvent, ...]  # the caller's own objects
Key = tuple[str | int | bytes, ...]  # each part's stream, expected version and event IDs
Single = tuple[str, int, bytes, str, bytes, bytes | None]  # stream, expected version; ID, type, data, packed metadata
RetryKey = tuple[tuple[str, int, tuple[int, ...]], ...]  # each part's stream, expected version and `id()` of each event


@dataclass(eq=False, frozen=True, slots=True)
class AppendAttempt:
    """An append whose outcome is unknown, as it was sent. `rewind.engine.deduplication` matches retries against it.

    `caller`: the thread or task that made it. `reported_s`: when that caller got `OutcomeUnknown`.
    `given`: the caller's event objects. Keeping them alive prevents the reuse of the `id()` values in `retry_key`.
    """

    caller: ref[object]
    reported_s: float
    retry_key: RetryKey
    given: object
    parts: tuple[Part, ...]
    size: int


class Deduplicator(Protocol):
    """Recognizes an application's retry of an append."""

    def record_unknown(self, append: Append, caller: object) -> None:
        """Record that a caller got `OutcomeUnknown` for an append."""


class GuessedVersion(int):
    """An expected version that stands for known events only within `era`; see `Core.era`.

    Its append expires when that era ends, and so is never sent to a cluster that may have other events.
    """

    era: int


class Append[Result = Any](Call[Result]):
    """One append, of about `size` bytes. `many`: its result is a list, one item per part.

    Nearly all appends have one event. It is kept in `single`, as a row that is put into columns only when it is sent.
    Other appends have `parts`. `given`: the caller's object for the single event, or its objects for each part.
    """

    __slots__ = (
        "_parts",
        "condition",
        "deletion",
        "era",
        "given",
        "idempotent",
        "many",
        "marks",
        "open",
        "origin",
        "partition",
        "previous_attempt",
        "refusal",
        "sequence",
        "single",
        "size",
        "submitter",
    )

    # This runs for nearly every event, so it inlines `Call.__init__`: calling that would double its cost.
    def __init__(
        self,
        parts: tuple[Part, ...],
        size: int,
        partition: int,
        origin: Origin,
        timeout_us: int,
        many: bool = False,
        single: Single | None = None,
        given: NewEvent | tuple[Given, ...] = (),
    ) -> None:
        self.future = self.done_lock = self.result = self.error = self.trace = None
        # For an append with a future, these are its client's deduplicator and the submitting thread or task.
        self.submitter: tuple[Deduplicator, object] | None = None
        self.timeout_us = timeout_us
        self.deadline_us = 0
        self.partition = partition
        self.origin = origin
        self.single = single
        self._parts = parts
        self.many = many
        self.idempotent = False  # see `rewind.core.appends.idempotency`
        self.marks: dict[str, int] | None = None
        self.deletion: DeletionRequest | None = None  # set if its only event is a tombstone
        self.condition: ConditionRow | None = None  # see `rewind.core.appends.conditions`
        self.era = 0  # that of its `GuessedVersion`, if any
        self.size = size
        self.given = given
        self.previous_attempt: AppendAttempt | None = None  # set for a retry after `OutcomeUnknown`
        self.sequence = 0  # its number in the session; 0 until the writer assigns one
        self.open: tuple[int, ...] = ()  # the send epochs of the attempts that are in doubt
        self.refusal: tuple[int, str] | None = None  # the code and text of the last refusal

    @property
    def parts(self) -> tuple[Part, ...]:
        """The stream, expected version and events of each part."""
        if self.single is None:
            return self._parts
        stream, expected, event_id, kind, data, metadata = self.single
        return ((stream, expected, Events(event_id, (kind,), (data,), None if metadata is None else (metadata,))),)

    @parts.setter
    def parts(self, parts: tuple[Part, ...]) -> None:
        self._parts = parts
        self.single = None

    @property
    def key(self) -> Key:
        """The deduplication key, which all attempts at this append share and no other append has."""
        if self.single is not None:
            return self.single[:3]
        return tuple(chain.from_iterable([(stream, expected, events.ids) for stream, expected, events in self._parts]))

    @property
    def expects_versions(self) -> bool:
        """Whether it expects a version of each stream, so that nodes deduplicate it by its event IDs."""
        return all(expected != ANY_VERSION for _, expected, _ in self.parts)

    @property
    def is_exempt_from_limits(self) -> bool:
        """Whether it is a deletion or has only marks, which no limit of a context stops."""
        return self.deletion is not None or not (self.single or self._parts)

    def is_late(self, now_us: int) -> bool:
        """Return whether the time left for an answer is below both `ANSWER_US` and a tenth of the timeout."""
        return self.deadline_us - now_us < min(ANSWER_US, self.timeout_us // 10)

    def describe(self) -> str:
        """Return a description for error messages."""
        streams = [f"stream {stream!r}" for stream, _, _ in self.parts]
        if self.deletion is not None:
            return f"deletion in {streams[0]}"
        return "append to " + first_few([*streams, *(f"mark {name!r}" for name in self.marks or ())])


def first_few(names: Sequence[str]) -> str:
    """Return the first `NAMES_SHOWN_MAX` of a list for an error text, and how many more there are."""
    more = len(names) - NAMES_SHOWN_MAX
    return ", ".join(names[:NAMES_SHOWN_MAX]) + (f" and {more} more" if more > 0 else "")


@native_fast_path(AppendResult)
def results_of(
    versions: list[int], position: Any, timestamp: Any, counts: Counts, partition: int, origin: Origin
) -> list[AppendResult]:
    """Return the result of each part of a run, from a node's answer.

    `position` and `timestamp` are those of the run's first event, and both rise by one with each further event. A
    part's result has those of its last event. `counts`: the number of events in each part, or None if each has one.
    """
    count = len(versions)
    if type(position) is not list:  # A deduplicated append gets a list, because its parts can be anywhere.
        offsets = range(count) if counts is None else [last - 1 for last in accumulate(counts)]
        position, timestamp = map(add, repeat(position), offsets), map(add, repeat(timestamp), offsets)
    partitions, origins = repeat(partition, count), repeat(origin, count)
    return [*map(_RESULT, zip(versions, position, partitions, timestamp, origins, strict=True))]


@native_fast_path(AppendRun, pack_events, RUN_BYTES_TARGET)
def runs_of(appends: Sequence[Append]) -> list[AppendRun]:
    """Return appends as runs of consecutive numbers, none much larger than `RUN_BYTES_TARGET`.

    An append with marks or a condition, and a deletion, is a run of its own.
    """
    are_consecutive = appends[-1].sequence - appends[0].sequence == len(appends) - 1
    is_plain = not any(map(any, map(_EXTRAS, appends)))
    if are_consecutive and is_plain and sum(map(_SIZE, appends)) < RUN_BYTES_TARGET:
        return [_run(appends)]
    return list(_split(appends))


def _split(appends: Sequence[Append]) -> Iterator[AppendRun]:
    start = size = 0
    for stop, append in enumerate(appends, 1):
        size += append.size
        if (
            stop == len(appends)
            or appends[stop].sequence != append.sequence + 1
            or size >= RUN_BYTES_TARGET
            or any(_EXTRAS(append))
            or any(_EXTRAS(appends[stop]))
        ):
            yield _run(appends[start:stop])
            start, size = stop, 0


def _run(appends: Sequence[Append]) -> AppendRun:
    in_doubt_flags = bytes([bool(append.open) for append in appends]) if any(map(_OPEN, appends)) else b""
    singles = [*map(_SINGLE, appends)]
    if not all(singles):
        return _run_of_parts(appends, in_doubt_flags)
    streams, expected, ids, types, datas, metadatas = zip(*singles, strict=True)
    events = pack_events(Events(b"".join(ids), types, datas, metadatas if any(metadatas) else None))
    return AppendRun(appends[0].sequence, in_doubt_flags, streams, expected, None, None, events)


def _run_of_parts(appends: Sequence[Append], in_doubt_flags: bytes) -> AppendRun:
    parts = [part for append in appends for part in append.parts]
    columns = [part[2] for part in parts]
    counts = [len(column.types) for column in columns]
    metadatas = None
    if any(column.metadatas is not None for column in columns):
        metadatas = [*chain.from_iterable([column.metadatas or (None,) * len(column.types) for column in columns])]
    events = Events(
        b"".join([column.ids for column in columns]),
        reduce(iadd, [column.types for column in columns], []),
        reduce(iadd, [column.datas for column in columns], []),
        metadatas,
    )
    # The numbers of events per part and of parts per append are sent as None if they are all 1. The extras are
    # taken from the first append, because an append that has any is alone in its run.
    return AppendRun(
        appends[0].sequence,
        in_doubt_flags,
        [part[0] for part in parts],
        [part[1] for part in parts],
        None if len(events.types) == len(parts) else counts,
        None if len(parts) <= len(appends) else [len(append.parts) for append in appends],
        pack_events(events),
        *_EXTRAS(appends[0]),
    )
