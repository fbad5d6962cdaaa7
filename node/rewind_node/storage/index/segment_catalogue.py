"""The catalogue (manifest) of a partition's live segments, with a check that none is missing.

A *segment* is an immutable sorted run of the stream index, like an SSTable of an LSM tree.

A segment is live once its row in table `segments` is committed. A *summary* row, keyed by the partition alone, holds
the number of segments, their combined checksums, and the applied index that they cover. It changes in the same commits,
and its index equals the replica's. So loading the partition detects a row hidden by a corrupt page, and a segment that
the applied index does not cover. Otherwise streams would appear missing or too short.

A node's start reads all filters. A replica that is loaded later must not stall the others, so it reads the filters of
`LOADED_ROWS_MAX` rows at once, and the others in slices.
"""

from collections.abc import Container, Hashable, Iterator, Sequence
from itertools import islice
from struct import Struct
from typing import TYPE_CHECKING
from zlib import crc32

from rewind_cluster.errors import DamagedError
from rewind_node.storage.base import layout
from rewind_node.storage.base.page_cache import WAITING
from rewind_node.storage.base.tables import Pair, ReadAhead, Tables
from rewind_node.storage.index.segments import FILTER_PIECES_MAX, Segment

if TYPE_CHECKING:
    from rewind_node.storage.index.stream_blocks import FilterReader

_SUMMARY = Struct(">QII")  # The applied index, the segment count, and the XOR of their rows' checksums.
SEGMENT_NUMBER_MAX = (1 << 32) - 1
LOADED_ROWS_MAX = 1 << 20  # Their filters have 3 MB.


class Catalogue:
    """A partition's live segments, by context and oldest first. Raises `DamagedError` if one is missing.

    `applied` is the replica's applied index: that of the last entry whose rows are stored.
    """

    def __init__(self, partition: int, engine: Tables, applied: int) -> None:
        self.segments: dict[int, list[Segment]] = {}
        self.unloaded: dict[bytes, FilterReader] = {}  # by the keys of the segments whose filters are not read yet
        self.last_number = 0
        self._partition = partition
        self._engine = engine
        self._key = layout.U16.pack(partition)
        self._applied = applied
        self._count = 0
        self._checksum = 0
        self._load()

    def _load(self) -> None:
        summary, filters = (0, 0, 0), ReadAhead(self._engine, layout.FILTERS)
        rows_left = LOADED_ROWS_MAX
        for key, value in ReadAhead(self._engine, layout.SEGMENTS).scan(*layout.partition_range(self._partition)):
            if key == self._key:
                summary = self._unpack_summary(value)
                continue
            _, context, number = layout.segment_of_key(layout.SEGMENTS, key)
            segment, reader = Segment.unpack(key, value)
            self.segments.setdefault(context, []).append(segment)
            if self._engine.cache.is_enabled and segment.row_count > rows_left:
                self.unloaded[key] = reader
            else:
                rows_left -= segment.row_count
                reader.add(filters.scan(key, layout.prefix_end(key)))
                reader.finish()
            self.last_number = max(self.last_number, number)
            self._add_to_summary(key, value)
        if summary != (self._applied, self._count, self._checksum):
            raise DamagedError(
                f"partition {self._partition} has {self._count} segments that lead to {self._applied}, but they should "
                f"be {summary[1]} and lead to {summary[0]}, or are not the same"
            )
        for segments in self.segments.values():
            segments.sort(key=lambda segment: segment.through)

    def load_filter_slice(self, owner: Hashable) -> int:
        """Read a slice of an `unloaded` filter, unless `owner` has to wait for the disk, and return its size."""
        reader = next(iter(self.unloaded.values()))

        def read() -> list[Pair]:
            pieces = self._engine.scan(layout.FILTERS, reader.next_key, layout.prefix_end(reader.segment))
            return list(islice(pieces, FILTER_PIECES_MAX))

        pieces = self._engine.cache.attempt(owner, read, sequential=True)
        if pieces is WAITING:
            return 0
        reader.add(pieces)
        if len(pieces) < FILTER_PIECES_MAX:
            reader.finish()
            del self.unloaded[reader.segment]
        return sum(len(value) for _, value in pieces)

    def _unpack_summary(self, value: bytes) -> tuple[int, int, int]:
        payload = layout.unseal(layout.SEGMENTS, self._key, value)
        if len(payload) != _SUMMARY.size:
            raise DamagedError(f"the row {self._key.hex()} of table {layout.SEGMENTS} proves nothing")
        return _SUMMARY.unpack(payload)

    def _add_to_summary(self, key: bytes, value: bytes) -> None:
        self._count += 1
        self._checksum ^= crc32(value, crc32(key))

    def new_key(self, context: int, garbage: Container[bytes]) -> bytes:
        """Return the key of a segment to be written. `garbage` has the keys of segments that are not deleted yet.

        A number only names a segment, and implies no order. So after the highest one, the free ones are used again.
        """
        live = {segment.key for segment in self.segments.get(context, ())}
        while True:
            self.last_number = self.last_number % SEGMENT_NUMBER_MAX + 1
            key = layout.SEGMENT_KEY.pack(self._partition, context, self.last_number)
            if key not in live and key not in garbage:
                return key

    def add(self, segments: Sequence[tuple[int, Segment]], applied: int) -> None:
        """Add segments, each the newest of its context, in the commit that advances the index to `applied`."""
        pairs: list[Pair] = []
        for context, segment in segments:
            self.segments.setdefault(context, []).append(segment)
            pairs.append((segment.key, segment.value))
            self._add_to_summary(*pairs[-1])
        self._applied = applied
        self._engine.put(layout.SEGMENTS, [*pairs, self._summary_row()])

    def replace(self, context: int, inputs: Sequence[Segment], merged: Segment | None) -> None:
        """Replace consecutive segments with the result of their merge, or with nothing."""
        segments = self.segments[context]
        first = segments.index(inputs[0])
        assert segments[first : first + len(inputs)] == list(inputs)
        segments[first : first + len(inputs)] = [merged] if merged else []
        for segment in inputs:
            self._count -= 1
            self._checksum ^= crc32(segment.value, crc32(segment.key))
        pairs = [(merged.key, merged.value)] if merged else []
        for pair in pairs:
            self._add_to_summary(*pair)
        if not segments:
            del self.segments[context]
        self._engine.delete(layout.SEGMENTS, [segment.key for segment in inputs])
        self._engine.put(layout.SEGMENTS, [*pairs, self._summary_row()])

    def _summary_row(self) -> Pair:
        return self._key, layout.seal(self._key, _SUMMARY.pack(self._applied, self._count, self._checksum))

    def orphans(self) -> Iterator[bytes]:
        """Yield the keys of segments that have stored data but are not live. Costs one seek per segment."""
        live = {segment.key for segments in self.segments.values() for segment in segments}
        # Each seek ends at the first row of the next segment, and may pass the last row of this one.
        self._engine.cache.pages.fetch((layout.STREAMS, layout.prefix_end(key), 1) for key in live)
        for table in (layout.STREAMS, layout.FILTERS):
            start, stop = layout.partition_range(self._partition)
            while (pair := next(self._engine.scan(table, start, stop), None)) is not None:
                number = layout.segment_of_key(table, pair[0])[2]
                key = pair[0][: layout.SEGMENT_KEY.size]
                if key not in live:
                    self.last_number = max(self.last_number, number)
                    yield key
                start = layout.prefix_end(key)
