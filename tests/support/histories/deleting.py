"""The checker of histories with deletions and retention, for one context in one partition.

Each answer must be what the model (`histories.deletion_model`) gives at some log index, and that index must not be
below the commit index at the start of the call. Each acknowledged write must be in the log once, as it was requested,
and no refused one. No watermark may pass an event that none of the requested policies has made due.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field

from histories.deletion_model import View, views_of
from histories.uncompacted import events_of
from rewind_cluster.clock import microseconds
from rewind_cluster.control_records import Retention
from rewind_cluster.deletion.records import unpack_deletion, unpack_watermark
from rewind_cluster.deletion.requests import DeletionRequest
from rewind_cluster.entry import RECORDS, Entry
from rewind_cluster.records import RecordKind, iterate_body


@dataclass(frozen=True, slots=True)
class Observation:
    """An answer, which `fits` a view at log index `floor` or later. `text` describes it."""

    floor: int
    text: str
    fits: Callable[[View], bool]


@dataclass(slots=True)
class Write:
    """An append of one event, or a deletion. `version` is set if it was acknowledged."""

    stream: str
    event_id: bytes
    expected: int
    deletion: DeletionRequest | None
    version: int | None = None
    is_refused: bool = False


@dataclass(slots=True)
class DeletionHistory:
    """The calls to one partition."""

    observations: list[Observation] = field(default_factory=list)
    writes: list[Write] = field(default_factory=list)


def check_deletions(history: DeletionHistory, log: Sequence[Entry], policies: Sequence[Retention]) -> Iterator[str]:
    """Yield the violations of a history, given the uncompacted log and all policies that were requested."""
    context = policies[0].context
    try:
        views = views_of(log, context)
    except AssertionError as error:
        yield f"a version does not continue its stream: {error}"
        return
    for observation in history.observations:
        if not any(map(observation.fits, views[observation.floor :])):
            yield f"no state from index {observation.floor} on explains: {observation.text}"
    own = [entry for entry in log if entry.context == context]
    for write in history.writes:
        yield from _check_write(write, own)
    yield from _early_watermarks(log, policies)


def _payloads(entry: Entry, kind: RecordKind) -> list[Sequence[object]]:
    return [each.payload for each in iterate_body(entry.body) if each.kind == kind] if entry.kind is RECORDS else []


def _check_write(write: Write, log: Sequence[Entry]) -> Iterator[str]:
    stored = [(entry, event) for entry in log for event in events_of(entry).values() if event.id == write.event_id]
    if len(stored) > (not write.is_refused) or (write.version is not None and not stored):
        yield f"{write} is stored {len(stored)} times"
    for entry, event in stored:
        if write.version not in (None, event.version) or write.expected not in (-1, event.version - 1):
            yield f"{write} is stored at version {event.version}"
        deletions = map(unpack_deletion, _payloads(entry, RecordKind.DELETION))
        logged = [each for each in deletions if (each.stream, each.version) == (write.stream, event.version)]
        if logged != ([write.deletion.record(write.stream, event.version)] if write.deletion else []):
            yield f"{write} is logged with {logged}"


def _early_watermarks(log: Sequence[Entry], policies: Sequence[Retention]) -> Iterator[str]:
    context, head = policies[0].context, 0
    for entry in log:
        head += entry.event_count if entry.context == context else 0
        for watermark in map(unpack_watermark, _payloads(entry, RecordKind.WATERMARK)):
            age_us = microseconds(entry.timestamp) - microseconds(watermark.timestamp)
            is_due = (
                0 < each.max_events <= head - watermark.position or 0 < each.max_age_us <= age_us for each in policies
            )
            if watermark.context == context and not any(is_due):
                yield f"{watermark} in entry {entry.index} is early"
