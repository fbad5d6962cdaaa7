"""The checks of the appends, deletions and reads in one context and partition.

* Each answer is what the model (`histories.deletion_model`) gives at some log index that was committed by then. For a
  fresh read, that index is not below the commit index at the start of the call.
* Each acknowledged write is in the log once, as it was requested, and no refused one. No other event is there.
* A deletion that repeats another with the same expected version gets that one's result, and is not refused.
* A deletion waits only for groups that had not settled one of its events when it began.
* No watermark passes an event that none of the context's policies has made due.
"""

from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field

from histories.deletion_model import View, views_of
from histories.uncompacted import LoggedEvent, events_of, records_of

from rewind.events import ANY, NO_STREAM
from rewind_cluster.clock import microseconds
from rewind_cluster.columns import ID_BYTES, Events
from rewind_cluster.control_records import Retention
from rewind_cluster.deletion.records import unpack_deletion, unpack_watermark
from rewind_cluster.deletion.requests import DeletionRequest
from rewind_cluster.entry import Entry
from rewind_cluster.records import RecordKind
from simulator.findings import EXPIRED_EARLY, WRONG_ANSWER, WRONG_WRITE, Finding


@dataclass(frozen=True, slots=True)
class Observation:
    """An answer, which `fits` a view at a log index from `floor` to `ceiling`. `text` describes it."""

    floor: int
    ceiling: int
    text: str
    fits: Callable[[View], bool]


@dataclass(slots=True)
class Write:
    """An append or a deletion. `version` and `position` are those of its last event, if it was acknowledged.

    `unforced_us` is the start of the call, if it is a deletion that must wait for consumer groups.
    """

    stream: str
    expected: int
    events: Events
    deletion: DeletionRequest | None
    unforced_us: int | None
    version: int | None = None
    position: int = 0
    is_refused: bool = False

    @property
    def ids(self) -> list[bytes]:
        """The IDs of its events."""
        return [self.events.ids[start : start + ID_BYTES] for start in range(0, len(self.events.ids), ID_BYTES)]

    def __str__(self) -> str:
        return f"{self.deletion or 'append'} {self.ids[0].hex()} to {self.stream} expecting {self.expected}"


@dataclass(slots=True)
class CallHistory:
    """The calls to one context in one partition. `other_ids` are the events of appends that other checks cover."""

    observations: list[Observation] = field(default_factory=list)
    writes: list[Write] = field(default_factory=list)
    other_ids: set[bytes] = field(default_factory=set)


def check_calls(history: CallHistory, log: Sequence[Entry], context: int, inherited: int) -> Iterator[Finding]:
    """Check a history against the uncompacted log, whose first `inherited` entries an earlier cluster wrote."""
    try:
        views = views_of(log, context)
    except AssertionError as error:
        yield Finding(WRONG_WRITE, f"a version does not continue its stream: {error}")
        return
    for each in history.observations:
        if not any(map(each.fits, reversed(views[each.floor : each.ceiling + 1]))):
            yield Finding(WRONG_ANSWER, f"no state from index {each.floor} to {each.ceiling} explains: {each.text}")
    stored: defaultdict[bytes, list[tuple[Entry, LoggedEvent]]] = defaultdict(list)
    for entry in log[inherited:]:
        for event in events_of(entry).values() if entry.context == context else ():
            stored[event.id].append((entry, event))
    for write in history.writes:
        copies = [copy for event_id in write.ids for copy in stored.pop(event_id, ())]
        if not copies and _repeats_deletion(write, views):
            continue
        yield from (Finding(WRONG_WRITE, f"{write} {text}") for text in _check_write(write, copies))
    for (entry, event), *_ in stored.values():
        if event.id not in history.other_ids:
            yield Finding(WRONG_WRITE, f"no client has sent {event} of entry {entry.index}")


def _repeats_deletion(write: Write, views: Sequence[View]) -> bool:
    """Return whether a write was acknowledged with the tombstone of the same deletion, after the expected version."""
    if write.deletion is None or not write.deletion.may_be_retry or write.version != write.expected + 1:
        return False
    if write.expected == NO_STREAM:
        return False
    tombstone = write.position, write.stream, write.version, write.deletion.tombstone_data
    return any(tombstone in view.events for view in views)


def _check_write(write: Write, copies: Sequence[tuple[Entry, LoggedEvent]]) -> Iterator[str]:
    if not copies and write.version is None:
        return
    sent = write.events
    contents = list(zip(write.ids, sent.types, sent.datas, sent.metadatas or [None], strict=True))
    if write.is_refused or contents != [(each.id, each.type, each.data, each.metadata) for _, each in copies]:
        yield f"is {'refused, but ' if write.is_refused else ''}stored as {[event for _, event in copies]}"
        return
    (entry, first), (_, last) = copies[0], copies[-1]
    if write.version not in (None, last.version) or write.expected not in (ANY, first.version - 1):
        yield f"is stored at version {first.version}, and was acknowledged with {write.version}"
    deletions = (unpack_deletion(record.payload) for record in records_of(entry, RecordKind.DELETION))
    logged = [each for each in deletions if (each.stream, each.version) == (write.stream, last.version)]
    if logged != ([write.deletion.record(write.stream, last.version)] if write.deletion else []):
        yield f"is logged with {logged}"


def check_watermarks(
    log: Sequence[Entry], context: int, inherited: int, policies: Sequence[Retention], *, is_dropped: bool
) -> Iterator[Finding]:
    """Check a context's watermarks after the inherited entries. `is_dropped`: whether a client has deleted it."""
    head = 0
    for entry in log:
        head += entry.event_count if entry.context == context else 0
        for record in records_of(entry, RecordKind.WATERMARK) if entry.index > inherited else ():
            watermark = unpack_watermark(record.payload)
            age_us = microseconds(entry.timestamp) - microseconds(watermark.timestamp)
            is_due = any(
                0 < each.max_events <= head - watermark.position or 0 < each.max_age_us <= age_us for each in policies
            )
            if watermark.context == context and not (is_dropped if watermark.deleted_at else is_due):
                yield Finding(EXPIRED_EARLY, f"{watermark} in entry {entry.index} fits none of {policies}")
