"""The uncompacted logs of a simulated cluster, and the check of a replica's compacted log against them.

Every entry that any replica stores is kept here under its digest. A compacted entry has the digest of the last entry
that it replaces, and each entry names its predecessor's, so the uncompacted history of any entry can be recovered. What
may and what must be missing follows from that history alone, without the product's compaction code.
"""

from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from copy import deepcopy
from dataclasses import dataclass, field
from functools import lru_cache
from typing import NamedTuple

from histories.field_model import data_without, metadata_without
from rewind_cluster.columns import ID_BYTES, unpack_events
from rewind_cluster.deletion.erasure import ERASED_ID, ERASED_METADATA
from rewind_cluster.deletion.records import unpack_deletion, unpack_watermark
from rewind_cluster.entry import NO_DIGEST, RECORDS, Entry
from rewind_cluster.records import Record, RecordKind, iterate_body, unpack_run
from rewind_node.partition.applied.applying import EventIndex
from rewind_node.partition.applied.snapshots import Snapshot
from rewind_node.storage.base.tables import Tables
from rewind_node.storage.engine.memory_engine import MemoryEngine
from rewind_node.storage.log.store import NodeStore

BROKEN_LOG = "compacted log differs"
LIVE_DATA_LOST = "compaction lost live data"
DELETED_DATA_KEPT = "deleted data in a compacted log"
WRONG_STATE = "state differs from the uncompacted log's"
KINDS = (BROKEN_LOG, LIVE_DATA_LOST, DELETED_DATA_KEPT, WRONG_STATE)
CACHED_ENTRIES = 1_000  # The checks decode the same few hundred entries again and again.

Problem = tuple[str, str]  # Its kind and its description.
Versions = dict[tuple[int, str], int]  # by context and stream
EventKey = tuple[int, int]  # An event's context and position.


class LoggedEvent(NamedTuple):
    """An event as an entry holds it."""

    stream: str
    version: int
    timestamp: int
    type: str
    id: bytes
    data: bytes
    metadata: bytes | None

    @property
    def erased(self) -> LoggedEvent:
        """The event without its content."""
        return self._replace(id=ERASED_ID, data=b"", metadata=ERASED_METADATA)

    def without(self, fields: Collection[str]) -> LoggedEvent:
        """Return the event without some fields."""
        if not fields or self.type.startswith("$"):
            return self
        data, metadata = data_without(self.data, fields), metadata_without(self.metadata, fields)
        return self._replace(id=ERASED_ID if "$id" in fields else self.id, data=data, metadata=metadata)


@dataclass(slots=True)
class Deleted:
    """The events that a log has removed or erased up to some index, and their erased fields."""

    removed: set[EventKey] = field(default_factory=set)
    erased: set[EventKey] = field(default_factory=set)
    fields: dict[EventKey, set[str]] = field(default_factory=dict)


class RecordingStore(NodeStore):
    """A store that adds the entries that it gets to the uncompacted logs."""

    def __init__(self, engine: Tables, logs: UncompactedLogs) -> None:
        super().__init__(engine)
        self._logs = logs

    def append_entries(self, partition: int, entries: Sequence[Entry]) -> int:
        """Record entries, and add them at the log's end."""
        self._logs.of(partition).record(entries)
        return super().append_entries(partition, entries)


class UncompactedLogs:
    """All original entries of a cluster, committed or not."""

    def __init__(self) -> None:
        self._entries: dict[bytes, Entry] = {}
        self._by_index: defaultdict[int, list[Entry]] = defaultdict(list)
        self._deleted: dict[bytes, tuple[list[Entry], Deleted]] = {}
        self._valid: set[bytes] = set()  # These compacted entries have passed the check.
        self._references: dict[int, tuple[EventIndex, NodeStore, bytes]] = {}  # by partition, with the last digest
        self._states: dict[bytes, tuple[Snapshot, Versions]] = {}  # by the digest of the last entry
        self._children: dict[int, UncompactedLogs] = {}

    def split(self, logs: Mapping[int, Sequence[Entry]]) -> None:
        """Keep each partition's entries apart from now on, starting with these, because siblings share digests."""
        for partition, log in logs.items():
            self._children[partition] = UncompactedLogs()
            self._children[partition].record(log)

    def of(self, partition: int) -> UncompactedLogs:
        """Return the object that has a partition's entries: this one, unless the cluster was split."""
        return self._children.get(partition, self)

    def record(self, entries: Sequence[Entry]) -> None:
        """Keep the original ones of some entries."""
        for entry in entries:
            if not entry.horizon and entry.digest not in self._entries:
                self._entries[entry.digest] = entry
                self._by_index[entry.index].append(entry)

    def originals(self, entry: Entry) -> list[Entry]:
        """Return the entries that an entry stands for: itself, unless it is compacted."""
        return self.history(entry.digest, entry.first_index) if entry.horizon else [entry]

    def history(self, digest: bytes, first: int = 1) -> list[Entry]:
        """Return the original entries from index `first` to the one with a digest."""
        history = [self._entries[digest]]
        while history[-1].index > first:
            history.append(self._entries[history[-1].previous_digest])
        return history[::-1]

    def _deleted_until(self, last: Entry) -> tuple[list[Entry], Deleted]:
        """Return the history that ends with an entry, and what it has deleted."""
        if last.digest not in self._deleted:
            history = self.history(last.digest)
            self._deleted[last.digest] = history, deleted_by(history)
        return self._deleted[last.digest]

    def _deleted_before(self, snapshot: int, entry: Entry) -> list[Deleted]:
        """Return what is deleted before each snapshot that ends at an index, in a history that has `entry`."""
        found = []
        for last in self._by_index[snapshot]:
            if [record.payload[1] for record in records_of(last, RecordKind.SNAPSHOT)] == [True]:
                history, deleted = self._deleted_until(last)
                if entry.index <= snapshot and history[entry.index - 1].digest == entry.digest:
                    found.append(deleted)
        return found

    def check_log(self, store: NodeStore, partition: int, compacted: int) -> Iterator[Problem]:
        """Yield the ways in which a stored log is not a valid compaction up to the snapshot at `compacted`."""
        index, digest = 1, NO_DIGEST
        entries = [Entry.decode(data) for data in list(store.scan_entries(partition, 1, store.last_index(partition)))]
        for entry in entries:
            if (entry.first_index, entry.previous_digest) != (index, digest):
                yield BROKEN_LOG, f"entry {entry.index} does not continue the log at {index}"
                return
            index, digest = entry.index + 1, entry.digest
            if entry.horizon and bytes(entry.data) not in self._valid:
                problems = list(self._check_compacted(entry))
                self._valid.update(() if problems else [bytes(entry.data)])
                yield from problems
        if 0 < compacted < index:
            yield from self._check_removed(entries, self.history(digest)[compacted - 1])

    def _check_removed(self, entries: Sequence[Entry], snapshot: Entry) -> Iterator[Problem]:
        """Yield the events that a log still has, although they were deleted before one of its snapshots."""
        _, deleted = self._deleted_until(snapshot)
        for entry in entries:
            for key, event in events_of(entry).items():
                if key in deleted.removed or (key in deleted.erased and event != event.erased):
                    yield DELETED_DATA_KEPT, f"entry {entry.index} has {key}, deleted before {snapshot.index}"
                elif event != event.without(deleted.fields.get(key, ())):
                    yield DELETED_DATA_KEPT, f"entry {entry.index} has fields of {key}, erased before {snapshot.index}"

    def _check_compacted(self, entry: Entry) -> Iterator[Problem]:
        originals = self.originals(entry)
        last = originals[-1]
        header = (last.context, last.first_position, last.event_count) if entry.event_count else (0, 0, 0)
        if (
            (entry.context, entry.first_position, entry.event_count) != header
            or (entry.index, entry.last_timestamp) != (last.index, last.last_timestamp)
            or any(each.term != entry.term or each.kind is not RECORDS for each in originals)
        ):
            yield BROKEN_LOG, f"the header of entry {entry.index} does not fit the entries that it replaces"
        previous = self._entries.get(originals[0].previous_digest)
        if len(originals) > 1 and previous and previous.kind is not RECORDS:
            yield BROKEN_LOG, f"entry {entry.index} hides the digest of the entry after a no-op or a membership"
        # Leaders that were deposed may have logged other snapshots at the same index.
        verdicts = [list(_lost(entry, originals, each)) for each in self._deleted_before(entry.horizon, entry)]
        if not verdicts:
            yield BROKEN_LOG, f"entry {entry.index} has the horizon {entry.horizon}, where no snapshot ends"
        for text in min(verdicts, key=len, default=()):
            yield LIVE_DATA_LOST, f"entry {entry.index} with the horizon {entry.horizon} {text}"

    def check_state(self, index: EventIndex, digest: bytes) -> Iterator[Problem]:
        """Yield the differences between a complete state and the one that the uncompacted log gives at a digest."""
        if digest not in self._states:
            self._states[digest] = self._state_after(index.partition, self.history(digest))
        snapshot, versions = self._states[digest]
        if names := snapshot.differences(index.snapshot()):
            yield WRONG_STATE, f"its {' and '.join(names)} at entry {index.applied} differ"
        for (context, stream), expected in versions.items():
            if (version := index.head(context, stream)) != expected:
                yield WRONG_STATE, f"stream {stream!r} has version {version} at entry {index.applied}"

    def _state_after(self, partition: int, history: Sequence[Entry]) -> tuple[Snapshot, Versions]:
        """Apply an uncompacted log. If it continues the partition's previous one, only the rest is applied."""
        reference, store, digest = self._references.get(partition, (None, None, None))
        if reference is None or reference.applied > len(history) or history[reference.applied - 1].digest != digest:
            store = NodeStore(MemoryEngine())
            store.create_partition(partition)
            reference = EventIndex(partition, store, 0)
        rest = history[reference.applied :]
        store.append_entries(partition, rest)
        for entry in rest:
            reference.apply(entry)
        self._references[partition] = reference, store, history[-1].digest
        streams = sorted({(entry.context, event.stream) for entry in history for event in events_of(entry).values()})
        return deepcopy(reference.snapshot()), {key: reference.head(*key) for key in streams}

    def events(self) -> Iterator[LoggedEvent]:
        """Yield the events of all entries."""
        return (event for entry in self._all_entries() for event in events_of(entry).values())

    def later_forms(self, event: LoggedEvent) -> set[LoggedEvent]:
        """Return what the logged erasures of fields may have made of an event, and the event itself."""
        forms = {event}
        for record in (record for entry in self._all_entries() for record in records_of(entry, RecordKind.DELETION)):
            deletion = unpack_deletion(record.payload)
            if deletion.stream == event.stream and any(a <= event.version <= b for a, b in deletion.erased):
                forms |= {form.without(deletion.fields) for form in forms}
        return forms

    def _all_entries(self) -> Iterator[Entry]:
        return (entry for logs in (self, *self._children.values()) for entry in logs._entries.values())


def deleted_by(history: Sequence[Entry]) -> Deleted:
    """Return what the deletions and watermarks of an uncompacted log have deleted."""
    deleted = Deleted()
    live: defaultdict[int, dict[EventKey, LoggedEvent]] = defaultdict(dict)
    indexes: dict[EventKey, int] = {}
    for entry in history:
        events = events_of(entry)
        live[entry.context].update(events)
        indexes.update(dict.fromkeys(events, entry.index))
        for deletion in (unpack_deletion(record.payload) for record in records_of(entry, RecordKind.DELETION)):
            for key, event in live[entry.context].items():
                if event.stream == deletion.stream and event.version < deletion.first_version:
                    deleted.removed.add(key)
                if event.stream == deletion.stream and any(a <= event.version <= b for a, b in deletion.erased):
                    if deletion.fields:
                        deleted.fields.setdefault(key, set()).update(deletion.fields)
                    else:
                        deleted.erased.add(key)
        for watermark in (unpack_watermark(record.payload) for record in records_of(entry, RecordKind.WATERMARK)):
            for key in [key for key in live[watermark.context] if indexes[key] <= watermark.index]:
                deleted.removed.add(key)
                del live[watermark.context][key]
    return deleted


def _lost(entry: Entry, originals: Sequence[Entry], deleted: Deleted) -> Iterator[str]:
    """Yield what a compacted entry lacks, or has changed, beyond what is deleted."""
    kept = events_of(entry)
    events = {key: event for original in originals for key, event in events_of(original).items()}
    for key in events.keys() | kept.keys():
        event, left = events.get(key), kept.get(key)
        is_erased = event is not None and left == event.erased and key in deleted.erased | deleted.removed
        is_erased = is_erased or (
            None not in (event, left) and left != event and _is_reduced(event, left, key, deleted)
        )
        if not (left == event or is_erased or (left is None and key in deleted.removed)):
            yield f"has {left} in place of {event}"
    tombstones = {(event.stream, event.version) for event in kept.values()}
    deletions = [unpack_deletion(each.payload) for each in records_of(originals[-1], RecordKind.DELETION)]
    kept_deletions = [unpack_deletion(each.payload) for each in records_of(entry, RecordKind.DELETION)]
    if kept_deletions != [each for each in deletions if (each.stream, each.version) in tombstones]:
        yield "does not have the deletions of its tombstones"
    kept_watermarks = _watermarks([entry])
    for context, index in _watermarks(originals).items():
        if kept_watermarks.get(context, -1) < index:
            yield f"lacks the watermark of context {context}"


def _is_reduced(event: LoggedEvent, left: LoggedEvent, key: EventKey, deleted: Deleted) -> bool:
    """Return whether `left` is exactly the event after some of its erasures of fields. A pass may be under way."""
    # An expired event may also lose the fields of the one that has its version now, as it may be erased with it.
    erasures = deleted.fields.values() if key in deleted.removed else [deleted.fields.get(key, ())]
    lacking = {field for fields in erasures for field in fields if left.without([field]) == left}
    return left == event.without(lacking)


def _watermarks(entries: Sequence[Entry]) -> dict[int, int]:
    records = (record for entry in entries for record in records_of(entry, RecordKind.WATERMARK))
    return {each.context: each.index for each in (unpack_watermark(record.payload) for record in records)}


def records_of(entry: Entry, kind: RecordKind) -> Sequence[Record]:
    """Return an entry's records of one kind."""
    return _records_by_kind(bytes(entry.body)).get(kind, ()) if entry.kind is RECORDS else ()


@lru_cache(CACHED_ENTRIES)
def _records_by_kind(body: bytes) -> Mapping[int, Sequence[Record]]:
    found: defaultdict[int, list[Record]] = defaultdict(list)
    for record in iterate_body(body):
        found[record.kind].append(record)
    return found


def events_of(entry: Entry) -> Mapping[EventKey, LoggedEvent]:
    """Return the events that an entry holds."""
    return _events_of(bytes(entry.data)) if entry.event_count else {}


@lru_cache(CACHED_ENTRIES)
def _events_of(data: bytes) -> Mapping[EventKey, LoggedEvent]:
    entry, found = Entry.decode(data), {}
    places = entry.event_offsets
    for record in records_of(entry, RecordKind.RUN):
        run, events = unpack_run(record.payload), unpack_events(record.events)
        offset = 0
        for stream, first, last in zip(run.streams, run.first_versions, run.last_versions, strict=True):
            for version in range(first, last + 1):
                place = places[run.offset + offset]
                found[entry.context, entry.first_position + place] = LoggedEvent(
                    stream,
                    version,
                    entry.timestamp + place,
                    events.types[offset],
                    events.ids[offset * ID_BYTES : (offset + 1) * ID_BYTES],
                    events.datas[offset],
                    events.metadatas[offset] if events.metadatas else None,
                )
                offset += 1
    return found
