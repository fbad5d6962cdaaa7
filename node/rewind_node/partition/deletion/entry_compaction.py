"""Compaction of single entries: removing deleted events, erasing others, and merging entries without events into gaps.

An entry that has lost some of its events becomes a *partial entry*. A *gap* replaces adjacent entries that have none
left. Both name their `horizon`: the index of the snapshot that makes up for what they lack (see `snapshots`).

These functions are pure. `check_compacted` guards against their own bugs, which would destroy the same data on all
replicas within seconds: it decodes a result, and compares it with the original and with the replica's applied state.
"""

from collections.abc import Iterator, Mapping, Sequence
from itertools import groupby
from operator import itemgetter
from typing import NamedTuple, Protocol

from rewind_cluster.columns import ID_BYTES, Events, pack_events, unpack_events
from rewind_cluster.deletion.erasure import ERASED_ID, ERASED_METADATA, erase
from rewind_cluster.deletion.fields import Content, with_contents, without_fields
from rewind_cluster.deletion.records import (
    Deletion,
    LowWatermark,
    has_version,
    pack_watermark,
    unpack_deletion,
    unpack_watermark,
)
from rewind_cluster.entry import MEMBERSHIP, RECORDS, Entry
from rewind_cluster.records import RUN, RecordBatch, RecordKind, iterate_body, pack_run, unpack_run

GAP_WATERMARKS_MAX = 16_384  # A gap keeps one watermark per context. This many are less than 1 MiB.

# The deletions of one context by stream, each with the index of its entry.
Deletions = Mapping[str, Sequence[tuple[int, Deletion]]]


class Reduced(NamedTuple):
    """The content of an event without some erased fields."""

    fields: set[str]
    content: Content


Reductions = Mapping[tuple[int, str, int], Reduced]  # by the entry's index, the stream and the version


class CompactionError(Exception):
    """A compacted entry would have lost or changed an event that is not deleted. It was not stored."""


class AppliedDeletions(Protocol):
    """The deletions that a replica has applied, as far as they concern the events of one entry."""

    def is_deleted(self, entry: Entry, stream: str, version: int) -> bool:
        """Return whether readers no longer get an event."""

    def is_erased(self, entry: Entry, stream: str, version: int) -> bool:
        """Return whether readers get an event without its content."""

    def without_fields(self, entry: Entry, stream: str, version: int) -> Content | None:
        """Return what `reduce_events` has left of an event, if readers get none of the fields that it has removed."""


def reduce_events(entry: Entry, deletions: Deletions) -> Iterator[tuple[tuple[int, str, int], Reduced, int]]:
    """Yield the items of an entry's `Reductions` with their costs. Parsing is slow, so the caller may pause."""
    for record in iterate_body(entry.body):
        if record.kind != RUN or deletions.keys().isdisjoint((run := unpack_run(record.payload)).streams):
            continue
        events = unpack_events(record.events)
        for offset, (stream, version) in enumerate(_stream_versions(run)):
            later = (each for index, each in deletions.get(stream, ()) if entry.index <= index and each.fields)
            if fields := {field for each in later if has_version(each.erased, version) for field in each.fields}:
                content = Content.of(events, offset)
                left = without_fields(events.types[offset], content, fields).content
                yield (entry.index, stream, version), Reduced(fields, left), content.cost


def remove_events(entry: Entry, deletions: Deletions, horizon: int, reductions: Reductions) -> Entry:
    """Return an entry without its deleted events and with its erased ones erased: itself, a partial entry or a gap."""
    records = list(iterate_body(entry.body))
    runs = {record.offset: unpack_run(record.payload) for record in records if record.kind == RUN}
    if all(deletions.keys().isdisjoint(run.streams) for run in runs.values()):
        return entry
    body: list[bytes] = []
    kept: set[tuple[str, int]] = set()
    is_changed = False
    event_offsets = entry.event_offsets
    for record in records:
        if record.kind == RUN:
            run, events = runs[record.offset], unpack_events(record.events)
            names = _stream_versions(run)
            offsets = [offset for offset, name in enumerate(names) if not _deletes(deletions, entry, *name)]
            found = ((offset, reductions.get((entry.index, *names[offset]))) for offset in offsets)
            reduced = with_contents(events, {offset: each.content for offset, each in found if each})
            erased = erase(reduced, [offset for offset in offsets if _erases(deletions, entry, *names[offset])])
            # An earlier pass may have erased the same events, so the columns are compared to see whether anything
            # changed.
            is_changed |= (
                len(offsets) < len(names) or erased[:3] != events[:3] or _metadatas(erased) != _metadatas(events)
            )
            kept.update(names[offset] for offset in offsets)
            body += pack_stretches(run, erased, offsets, event_offsets[run.offset : run.offset + run.event_count])
        # A deletion stays as long as its tombstone, so that no replica can miss it.
        elif record.kind == RecordKind.DELETION and unpack_deletion(record.payload)[:2] in kept:
            body.append(bytes(entry.body[record.offset : record.offset + record.length]))
    if not is_changed:
        return entry
    return entry.as_partial(b"".join(body), horizon) if kept else as_gap([entry], horizon)


def _stream_versions(run: RecordBatch) -> list[tuple[str, int]]:
    """Return the stream and the version of each event of a run."""
    parts = zip(run.streams, run.first_versions, run.last_versions, strict=True)
    return [(stream, version) for stream, first, last in parts for version in range(first, last + 1)]


def _metadatas(events: Events) -> Sequence[bytes | None]:
    return events.metadatas or [None] * events.event_count


def _deletes(deletions: Deletions, entry: Entry, stream: str, version: int) -> bool:
    later = (each for index, each in deletions.get(stream, ()) if entry.index <= index)
    return any(version < each.first_version for each in later)


def _erases(deletions: Deletions, entry: Entry, stream: str, version: int) -> bool:
    later = (each for index, each in deletions.get(stream, ()) if entry.index <= index and not each.fields)
    return any(has_version(each.erased, version) for each in later)


def pack_stretches(
    run: RecordBatch, events: Events, offsets: Sequence[int], in_entry: Sequence[int]
) -> Iterator[bytes]:
    """Yield the records of a partial entry for those events of a run that are at `offsets`.

    `in_entry` has the offset of each of the run's events in its entry. A record is a stretch of consecutive positions.
    Each *part* (the events of one append to one stream) stays a part of its own, because index rows point to parts.
    """
    names = _stream_versions(run)
    parts = [part for part, count in enumerate(run.counts or [1] * len(run.streams)) for _ in range(count)]
    # Within a stretch, an event's offset in the entry and its number in `offsets` both rise by one at each event. So
    # their difference is constant, and serves as the key of the stretch.
    for _, pairs in groupby(enumerate(offsets), key=lambda pair: in_entry[pair[1]] - pair[0]):
        stretch = [offset for _, offset in pairs]
        by_part = [list(group) for _, group in groupby(stretch, key=parts.__getitem__)]
        streams, versions = map(list, zip(*(names[group[0]] for group in by_part), strict=True))
        counts = None if len(by_part) == len(stretch) else list(map(len, by_part))
        batch = RecordBatch.rewritten(in_entry[stretch[0]], streams, versions, counts)
        yield pack_run(batch, pack_events(events.slice(stretch[0], stretch[-1] + 1)))


# Gaps.


def watermarks_of(entry: Entry) -> Iterator[LowWatermark]:
    """Yield the watermarks in an entry. They never share one with events."""
    if not entry.event_count and entry.kind is not MEMBERSHIP:
        records = iterate_body(entry.body)
        yield from (unpack_watermark(record.payload) for record in records if record.kind == RecordKind.WATERMARK)


def last_watermarks(entries: Sequence[Entry]) -> dict[int, LowWatermark]:
    """Return the last watermark of each context in some entries."""
    return {each.context: each for entry in entries if not entry.event_count for each in watermarks_of(entry)}


def as_gap(entries: Sequence[Entry], horizon: int) -> Entry:
    """Return the gap that replaces adjacent entries of one term. It keeps the last watermark of each context."""
    watermarks = last_watermarks(entries)
    horizon = max(horizon, *(entry.horizon for entry in entries))
    body = b"".join(map(pack_watermark, watermarks.values()))
    return entries[-1].as_gap(entries[0].first_index, entries[0].previous_digest, horizon, body)


def merge_gaps(entries: Sequence[Entry], is_dead: Sequence[bool], horizon: int) -> list[Entry]:
    """Return consecutive entries, with those that `is_dead` marks for removal replaced by as few gaps as possible.

    The entry after a no-op or a membership ends its gap, so that its digest stays. It is the first with a time from its
    leader's clock, by which `log_comparison` tells apart two histories that have had leaders of the same term.
    """
    merged: list[Entry] = []
    ends_gap = [False, *(entry.kind is not RECORDS for entry in entries[:-1])]
    keys = zip(is_dead, (entry.term for entry in entries), ends_gap, strict=True)
    for (dead, _, _), pairs in groupby(zip(keys, entries, strict=True), key=itemgetter(0)):
        adjacent = [entry for _, entry in pairs]
        if not dead:
            merged += adjacent
            continue
        for group in _within_limit(adjacent):
            merged.append(group[0] if len(group) == 1 and group[0].is_gap else as_gap(group, horizon))
    return merged


def _within_limit(entries: Sequence[Entry]) -> Iterator[list[Entry]]:
    """Split adjacent entries into groups whose watermarks fit one gap."""
    group: list[Entry] = []
    contexts: set[int] = set()
    for entry in entries:
        if not entry.event_count and (own := set(last_watermarks([entry]))):
            if group and len(contexts | own) > GAP_WATERMARKS_MAX:
                yield group
                group, contexts = [], set()
            contexts |= own
        group.append(entry)
    yield group


# The self-check.


class _Event(NamedTuple):
    stream: str
    version: int
    type: str
    id: bytes
    data: bytes
    metadata: bytes | None


def check_compacted(original: Entry, compacted: Entry, applied: AppliedDeletions) -> None:
    """Raise `CompactionError` unless a partial entry or a gap differs from an entry only by applied deletions."""
    kept = _events_by_position(Entry.decode(compacted.data))
    for position, event in _events_by_position(original).items():
        left = kept.pop(position, None)
        if left == event or applied.is_deleted(original, event.stream, event.version):
            continue
        if left and left[:3] == event[:3] and left[3:] == applied.without_fields(original, event.stream, event.version):
            continue
        erased = event._replace(id=ERASED_ID, data=b"", metadata=ERASED_METADATA)
        if left != erased or not applied.is_erased(original, event.stream, event.version):
            raise CompactionError(
                f"it would {'change' if left else 'lose'} position {position} in entry {original.index}"
            )
    if kept:
        raise CompactionError(f"it would add position {min(kept)} to entry {original.index}")


def _events_by_position(entry: Entry) -> dict[int, _Event]:
    found, event_offsets = {}, entry.event_offsets
    for record in iterate_body(entry.body):
        if record.kind == RUN:
            run, events = unpack_run(record.payload), unpack_events(record.events)
            columns = zip(_stream_versions(run), events.types, events.datas, _metadatas(events), strict=True)
            for offset, ((stream, version), kind, data, metadata) in enumerate(columns):
                event_id = events.ids[offset * ID_BYTES : (offset + 1) * ID_BYTES]
                found[entry.first_position + event_offsets[run.offset + offset]] = _Event(
                    stream, version, kind, event_id, data, metadata
                )
    return found
