"""Reads of single streams from a partition's applied state, and deduplication of appends by event ID.

A record holds a run of appends, and a *part* is the events of one append to one stream. Every read verifies the
checksums of header and record, and that the record matches its index row. A mismatch raises `DamagedError`, and is
never served. Compaction moves the records within an entry, so such a *partial entry* is searched by stream and version.
A forward read takes the parts that an earlier one has verified from `rewind_node.partition.indexes.stream_cache`.

A *split* entry comes from a restore that has divided a partition, and has holes where events went to other partitions.
"""

from collections.abc import Iterable, Iterator, Sequence
from itertools import accumulate, chain, compress, islice, pairwise, takewhile, tee
from itertools import count as counter
from typing import Any, NamedTuple
from uuid import UUID

from rewind_cluster.columns import ID_BYTES, Counts, pack_events, unpack_events
from rewind_cluster.entry import (
    ENTRY_FORMAT,
    HEADER_BYTES,
    SPLIT_FORMAT,
    Entry,
    count_holes_before,
    is_compacted,
    read_position_and_timestamp,
)
from rewind_cluster.errors import ClusterError, DamagedError
from rewind_cluster.fast import native_fast_path, native_implementation
from rewind_cluster.names import STREAM_BYTES_MAX
from rewind_cluster.protocol.client_messages import ChunkRow, Code, pack_chunk
from rewind_cluster.raft.log import RaftLog
from rewind_cluster.records import VERSION_MAX, RecordKind, iterate_body, unpack_record, unpack_run
from rewind_cluster.repetitions import FINGERPRINT_BYTES, Difference, fingerprints, first_difference
from rewind_node.partition.applied.applying import EventIndex
from rewind_node.partition.indexes.deletion_table import StreamDeletions
from rewind_node.partition.indexes.stream_cache import CACHED_STREAM_BYTES_MAX
from rewind_node.partition.reads.erased_fields import remove_in_parts, without_comparing_erased
from rewind_node.partition.reads.hiding import hide_in_part
from rewind_node.storage.base.compression import open_frame
from rewind_node.storage.base.errors import NotCachedError
from rewind_node.storage.base.layout import U64, log_table
from rewind_node.storage.base.page_cache import Lookup
from rewind_node.storage.log.log_pieces import PIECE_BYTES
from rewind_node.storage.log.store import NodeStore, StreamRow

OPEN_RUNS_MAX = 8
SHORT_CHUNK_PARTS_MIN = 64  # With fewer parts before a miss of the page cache, a read prefers to wait for the rest.
_SPLIT = bytes([SPLIT_FORMAT])  # An entry's second byte is its format.
_ORDINARY = bytes([ENTRY_FORMAT])
_NO_APPENDS = pack_chunk([])


class Chunk(NamedTuple):
    """Some of a stream's appends, in the order asked for. `more`: the stream goes on beyond them.

    `opened_bytes` is the size of all records that were read to get them. The events below `first_version` are missing,
    and those below `truncated` are missing because they were deleted.
    """

    appends: list[ChunkRow]
    version: int
    more: bool
    opened_bytes: int
    first_version: int = 1
    truncated: int = 1


# Short forms: `seek_record` and `cut_part` in `fast/parts.pxi`.
class StoredRun:
    """A record of appends, verified and unpacked: the parts of one stream are often found in one record."""

    def __init__(self, data: bytes, offset: int, length: int) -> None:
        self.split_entry = data if data[1:2] == _SPLIT else None
        position, timestamp = read_position_and_timestamp(data)
        record = unpack_record(data[HEADER_BYTES + offset : HEADER_BYTES + offset + length])
        if record.kind != RecordKind.RUN:
            raise DamagedError("an index leads to a record that holds no appends")
        run = unpack_run(record.payload)
        self._events = unpack_events(record.events)
        self._packed = record.events
        self._position = position + run.offset
        self._timestamp = timestamp + run.offset
        # Where each part starts among the events, and where the last one stops.
        bounds = range(len(run.streams) + 1) if run.counts is None else accumulate(run.counts, initial=0)
        self._parts = dict(zip(zip(run.streams, run.first_versions, strict=True), pairwise(bounds), strict=True))

    def part(self, stream: str, first_version: int, event_count: int) -> ChunkRow:
        """Return the part that an index row describes."""
        start, stop = self._parts.get((stream, first_version), (0, 0))
        stored_count = len(self._events.types)
        if not 0 < event_count == stop - start or stop > stored_count:
            raise DamagedError(f"the index of stream {stream!r} leads to another append")
        packed = self._packed if event_count == stored_count else pack_events(self._events.slice(start, stop))
        return ChunkRow(first_version, self._position + start, self._timestamp + start, packed)


# Short form: `search_record` in `fast/parts.pxi`.
class PartialEntry:
    """A compacted entry, verified, with its parts by stream and last version. Truncation moves only a part's start."""

    def __init__(self, data: bytes) -> None:
        entry = Entry.decode(data)
        self._data = data
        self._runs: dict[int, StoredRun] = {}
        self._parts: dict[tuple[str, int], tuple[int, int, int]] = {}
        prefix_bytes = len(data) - HEADER_BYTES - len(entry.body)
        for record in iterate_body(entry.body):
            if record.kind == RecordKind.RUN:
                run = unpack_run(record.payload)
                for stream, first, last in zip(run.streams, run.first_versions, run.last_versions, strict=True):
                    self._parts[stream, last] = first, prefix_bytes + record.offset, record.length

    def part(self, stream: str, row: StreamRow) -> ChunkRow:
        """Return what is left of the part that an index row describes."""
        first_version, offset, length = self._parts.get((stream, row.last_version), (0, 0, 0))
        if first_version < row.first_version:
            raise DamagedError(f"the index of stream {stream!r} leads to a compacted entry without its append")
        if offset not in self._runs:
            self._runs[offset] = StoredRun(self._data, offset, length)
        return self._runs[offset].part(stream, first_version, row.last_version + 1 - first_version)


@native_fast_path(ChunkRow, STREAM_BYTES_MAX, VERSION_MAX)
def read_part(data: bytes, offset: int, length: int, stream: str, first_version: int, event_count: int) -> ChunkRow:
    """Return one part of a record in an entry, verified. The native version builds no objects for the other parts."""
    return StoredRun(data, offset, length).part(stream, first_version, event_count)


class StoredRuns:
    """A cache of the records that one operation opened last, because the next read is often in one of them.

    Usually only one part of a record is read, so a record is unpacked and cached only when a second part is requested.
    """

    def __init__(self) -> None:
        self.opened_bytes = 0
        # Keyed by entry index and offset, least recently used first.
        self._runs: dict[tuple[int, int], StoredRun | None] = {}
        self._partial: tuple[int, PartialEntry] | None = None  # the last one opened, with its index

    # Short form: `read_parts` in `fast/parts.pxi`.
    def part(self, store: NodeStore, partition: int, stream: str, row: StreamRow) -> ChunkRow:
        """Return the append that an index row leads to, verified. It lacks any events that compaction has removed."""
        first_version, event_count, index, offset, length = row
        runs, key = self._runs, (index, offset)
        if key in runs:
            # None marks a record that was read once and not unpacked. Reinserting the key makes it the most recent.
            run = runs[key] = runs.pop(key) or StoredRun(store.entry(partition, index), offset, length)
            part = run.part(stream, first_version, event_count)
            return part if run.split_entry is None else _after_holes(part, run.split_entry)
        if self._partial is not None and self._partial[0] == index:
            return self._partial[1].part(stream, row)
        data, place = store.entry_or_record(partition, row)
        if is_compacted(data):
            self._partial = index, PartialEntry(data)
            self.opened_bytes += len(data)
            return self._partial[1].part(stream, row)
        if len(runs) == OPEN_RUNS_MAX:
            del runs[next(iter(runs))]
        runs[key] = None
        self.opened_bytes += length
        try:
            part = read_part(data, place, length, stream, first_version, event_count)
        except DamagedError:  # Only the whole entry proves corruption; see `read_slice`.
            part = read_part(store.entry(partition, index), offset, length, stream, first_version, event_count)
        return _after_holes(part, data) if data[1] == SPLIT_FORMAT else part


@native_implementation(ChunkRow, STREAM_BYTES_MAX, VERSION_MAX, PIECE_BYTES, log_table, U64.pack, open_frame)
def read_parts(
    runs: StoredRuns,
    store: NodeStore,
    partition: int,
    stream: str,
    rows: Iterator[tuple[StreamRow, int]],
    enough: int,
    bytes_max: int,
) -> tuple[list[ChunkRow], int | None]:
    """Read the parts of index rows, until only `enough` events remain or `bytes_max` were opened or decompressed.

    Each row comes with the number of events that remain after it. The last of these is returned with the parts.
    """
    parts, remaining, compression = [], None, store.engine.compression
    for row, remaining in rows:
        decoded_before = compression.decoded_bytes
        parts.append(runs.part(store, partition, stream, row))
        runs.opened_bytes += compression.decoded_bytes - decoded_before
        if remaining <= enough or runs.opened_bytes >= bytes_max:
            break
    return parts, remaining


# Short form: `read_parts` in `fast/parts.pxi`.
def _after_holes(part: ChunkRow, data: bytes) -> ChunkRow:
    """Return a part of a split entry with its true position and timestamp, which its record does not have."""
    holes = count_holes_before(data, part.position)
    return ChunkRow(part.first_version, part.position + holes, part.timestamp + holes, part.events)


class Part(NamedTuple):
    """The events that an append has for one stream, as their `fingerprints`, and the version that it expects.

    `named_tags` are those of the append's condition.
    """

    stream: str
    expected: int
    fingerprints: bytes
    named_tags: frozenset[str] = frozenset()


class DuplicateIdError(ClusterError):
    """An event's ID is already stored at the version that its append expects, with a different type or data."""

    def __init__(self, event_id: bytes) -> None:
        super().__init__(event_id)
        self.event_id = event_id


class OtherTagsError(ClusterError):
    """An event is already stored with the same ID, type and data, but differs in a tag that the condition names."""

    def __init__(self, stream: str, event_id: bytes, version: int) -> None:
        super().__init__(stream, event_id, version)
        # Its code is no conflict's, so that even a client that ignores the details does not decide and write again.
        text = f"event ID {UUID(bytes=event_id)} exists at version {version} with other tags"
        self.answer = [int(Code.INVALID), text, stream, event_id.hex(), version]


class EventsDeletedError(ClusterError):
    """The events with which an append would have to be compared are deleted or erased."""

    def __init__(self, stream: str, expected: int, first_version: int) -> None:
        super().__init__(stream, expected, first_version)
        self.stream = stream
        self.expected = expected
        self.first_version = first_version


def deduplicated_answer(last_events: Iterable[tuple[int, int, int]], parts: Counts) -> list[Any]:
    """Return the item of `AppendsDone.answers` for an append that is already stored, without its sequence number.

    `last_events` has the version, position and timestamp of each part's last event.
    """
    last_versions, positions, timestamps = map(list, zip(*last_events, strict=True))
    counts = None  # A client needs them only to find each part's last event.
    return [int(Code.OK), last_versions, positions, timestamps, counts, parts]


class StreamReader:
    """Reads of one data partition's applied state."""

    def __init__(self, store: NodeStore, index: EventIndex) -> None:
        self._store = store
        self._index = index
        self._partition = index.partition

    # Short forms: `cached_chunk`, and `packed_chunk` in `fast/streams.pxi`.
    def chunk(
        self,
        context: int,
        stream: str,
        after: int | None,
        count_max: int,
        bytes_max: int,
        *,
        reverse: bool,
        may_be_short: bool = False,
    ) -> Chunk:
        """Return appends that hold the events asked for, at least one, at most what the limits allow.

        A forward read begins above version `after`, and a reverse read at it. None means the whole stream.
        Missing events are skipped. In reverse they count as `more`, so that the reader asks for them and finds out.
        If it `may_be_short`, it ends before a miss of the page cache, which might never hold all of a long chunk.
        """
        lookups = self._index.streams.lookups
        try:
            head = self._index.head(context, stream)
        except NotCachedError:
            self._store.engine.cache.await_rows(() if reverse else lookups(context, stream, after or 0, count_max))
            raise
        start = after if after is not None else (head if reverse else 0)
        first, deletions = 1, None
        if context in self._index.deletions.contexts:
            first, deletions = self._remaining(context, stream, head)
            start = start if reverse else max(start, first - 1)
        # The cache serves the reads whose limits let them reach the stream's end.
        cache, key = self._index.cache, (self._partition, context, stream)
        uses_cache = (
            cache.events_min <= head - start <= count_max and bytes_max > CACHED_STREAM_BYTES_MAX and not reverse
        )
        cached: list[ChunkRow] = []
        if uses_cache and (found := cache.get(key, start)) is not None:
            cached, start, bytes_max = found.rows_after(start), found.last_version, bytes_max - len(found.rows)
        remaining = min(start, head) if reverse else head - start  # events from `start` to the end of the stream
        rows = self._rows(context, stream, start, first, head, reverse=reverse)
        enough = remaining - count_max
        # A read that ends before the stream does may need no further segment.
        blocks = () if reverse or enough > 0 else lookups(context, stream, start, count_max)
        appends, beyond, opened_bytes = self._read_rows(stream, rows, blocks, enough, bytes_max, may_be_short)
        remaining = remaining if beyond is None else beyond
        if cached and (start > head or (appends and appends[0].first_version <= start)):
            raise _hole(stream, start)
        if deletions is not None:
            appends = [hide_in_part(part, deletions) for part in appends]
            if deletions.fields_index > self._index.streams.segments.compacted:
                appends, is_cut, cost = remove_in_parts(appends, deletions, start, reverse=reverse)
                remaining, opened_bytes = remaining + is_cut, opened_bytes + cost
        if uses_cache and appends and not remaining:
            cache.put(key, cached + appends, head)
        truncated = 1 if deletions is None else deletions.first_version
        return Chunk(cached + appends, head, remaining > 0, opened_bytes, first, truncated)

    # Short form: `read_rows` in `fast/streams.pxi`.
    def _read_rows(
        self,
        stream: str,
        rows: Iterator[tuple[StreamRow, int]],
        blocks: Iterable[Lookup],
        enough: int,
        bytes_max: int,
        may_be_short: bool,
    ) -> tuple[list[ChunkRow], int | None, int]:
        """Return what `read_parts` does, and the bytes that it has opened.

        After a miss of the page cache, request the remaining records, and the `blocks` of the index that has `rows`.
        """
        store, partition, runs, taken = self._store, self._partition, StoredRuns(), counter(1)
        rows, again = tee(rows)
        try:  # `compress` counts the rows.
            parts, beyond = read_parts(runs, store, partition, stream, compress(rows, taken), enough, bytes_max)
        except NotCachedError:
            read = list(islice(again, max(0, next(taken) - 2)))  # The last row taken may be the one that has missed.
            wanted, ahead = tee(row for row, _ in takewhile(lambda each: each[1] >= enough, again))
            lookups = chain(blocks, store.record_lookups(partition, wanted, bytes_max))
            if len(read) < SHORT_CHUNK_PARTS_MIN and store.engine.cache.await_rows(lookups):
                raise
            store.fetch_entries(partition, (row.entry_index for row in ahead))
            if not may_be_short or not read:
                raise
            runs = StoredRuns()
            parts, beyond = read_parts(runs, store, partition, stream, iter(read), enough, bytes_max)
        return parts, beyond, runs.opened_bytes

    def cached_chunk(
        self, context: int, stream: str, after: int, count_max: int, log: RaftLog
    ) -> tuple[bytes, int, int] | None:
        """Return a forward `chunk`'s packed appends, `version` and `opened_bytes`, or None to leave the read to it.

        This is its short form for a command: the stream is new, or the cache has all of its rest but the last append,
        and the context has no deletions. It uses only memory. The read must allow more than `CACHED_STREAM_BYTES_MAX`.
        """
        index, key = self._index, (self._partition, context, stream)
        found = index.cache.streams.get(key)
        if found is None or not found.first_version <= after + 1 <= found.last_version:
            is_new = found is None and context not in index.deletions.contexts and index.streams.is_new(context, stream)
            return (_NO_APPENDS, 0, 0) if is_new else None
        if context in index.deletions.contexts or (row := index.streams.last_row_in_memory(context, stream)) is None:
            return None
        first_version, event_count, entry_index, offset, length = row
        head = first_version + event_count - 1
        if not index.cache.events_min <= head - after <= count_max:
            return None
        if head == found.last_version:
            return index.cache.advance(key, after, [], head), head, 0
        if (
            first_version != found.last_version + 1
            or len(found.rows) + length > CACHED_STREAM_BYTES_MAX
            or entry_index < log.first_cached
            or (data := log.entry(entry_index).data)[1:2] != _ORDINARY
        ):
            return None
        part = read_part(data, offset, length, stream, first_version, event_count)
        return index.cache.advance(key, after, [part], head), head, length

    # Short form: `check_deletions` in `fast/streams.pxi`.
    def _remaining(self, context: int, stream: str, head: int) -> tuple[int, StreamDeletions | None]:
        """Return the first version of a stream that is neither deleted nor expired, and the stream's deletions."""
        deletions = self._index.deletions.of(context, stream)
        lowest = 1 if deletions is None else deletions.first_version
        return self._index.streams.first_version(context, stream, lowest, head), deletions

    # Short form: `RestOfStream.add` in `fast/streams.pxi`.
    def _rows(
        self, context: int, stream: str, start: int, lowest: int, head: int, *, reverse: bool
    ) -> Iterator[tuple[StreamRow, int]]:
        """Yield a stream's index rows, each with the number of events that follow it in the direction of the read.

        A gap or an overlap between the versions `lowest` and `head` is corruption.
        """
        if reverse and start < lowest:
            return
        version = min(start, head) if reverse else start + 1  # the version of the next event
        is_first = True  # the first row may begin before `start`
        for row in self._index.streams.rows(context, stream, start, reverse=reverse, head=head):
            first = row.first_version
            last = first + row.event_count - 1
            if not first <= version <= last or not (is_first or version == (last if reverse else first)):
                raise _hole(stream, version)
            is_first = False
            version = first - 1 if reverse else last + 1
            yield row, max(version, lowest - 1) if reverse else head - last
            # A reverse read has reached the deleted or expired events, whose rows may be missing.
            if version < lowest > 1:
                return
        if version > 0 if reverse else version <= head:
            raise _hole(stream, version)

    def earlier_answer(self, context: int, parts: Sequence[Part], runs: StoredRuns) -> list[Any] | None:
        """Return the original result of an append whose events are already stored at the expected versions, or None.

        Raises `DuplicateIdError` or `OtherTagsError` where the first event that differs has the same ID, and
        `EventsDeletedError` where it is missing or erased.
        """
        last_events: list[tuple[int, int, int]] = []
        for part in parts:
            found = self._find_stored(context, part, runs)
            if found is None:
                return None
            last_events.append(found)
        return deduplicated_answer(last_events, None if len(parts) == 1 else [len(parts)])

    def _find_stored(self, context: int, part: Part, runs: StoredRuns) -> tuple[int, int, int] | None:
        """Return version, position and timestamp of the last event of a part, if all of its events are stored."""
        stream, expected, wanted, named_tags = part
        head = self._index.head(context, stream)
        if not 0 <= expected < head:
            return None
        last_version = expected + len(wanted) // FINGERPRINT_BYTES
        first, deletions = self._remaining(context, stream, head)
        if expected + 1 < first:
            raise EventsDeletedError(stream, expected, first)
        version = expected
        for row, _ in self._rows(context, stream, expected, first, head, reverse=False):
            append = runs.part(self._store, self._partition, stream, row)
            skipped = version + 1 - append.first_version
            count = min(row.last_version, last_version) - version
            # Only the events before the first erased one can be compared.
            erased = (offset for offset in range(count) if deletions and deletions.lacks_id(version + 1 + offset))
            comparable = next(erased, count)
            stored = fingerprints(unpack_events(append.events).slice(skipped, skipped + comparable), named_tags)
            start = (version - expected) * FINGERPRINT_BYTES
            if deletions and deletions.fields:
                stored = without_comparing_erased(stored, wanted[start:], named_tags, deletions, version + 1)
            if not _are_same(stored, wanted[start : start + len(stored)], stream, version + 1):
                return None
            if comparable < count:
                raise EventsDeletedError(stream, expected, first)
            version += count
            if version == last_version:
                ahead = version - append.first_version
                return version, append.position + ahead, append.timestamp + ahead
        return None


def _are_same(stored: bytes, wanted: bytes, stream: str, first_version: int) -> bool:
    """Compare fingerprints. Raises an error where the first two that differ have the same ID."""
    if (found := first_difference(stored, wanted)) is None:
        return True
    index, difference = found
    event_id = stored[index * FINGERPRINT_BYTES :][:ID_BYTES]
    if difference is Difference.TAGS:
        raise OtherTagsError(stream, event_id, first_version + index)
    if difference is Difference.CONTENT:
        raise DuplicateIdError(event_id)
    return False


def _hole(stream: str, version: int) -> DamagedError:
    return DamagedError(f"the index of stream {stream!r} has a hole, or an overlap, at version {version}")
