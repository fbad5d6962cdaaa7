"""The stream cache: the newest events of recently read streams, for all of a node's replicas.

A command reads a stream and appends to it, and the next command reads nearly the same events. Each costs a lookup in
the log and a checksum. So the cache keeps the rows that a forward read has returned up to the stream's end, and the
next read takes from the store only those that were appended since.

The rows hold applied events as readers see them, so they are independent of leadership, checkpoints, log compaction and
defragmentation. They stay correct until one of these happens, and are dropped then, at leaders and followers alike:

- A deletion, truncation or erasure of their stream is applied.
- A low watermark that reaches their first event is applied.
- A compacted entry is applied, because it may lack such records.
- Their replica is closed, for repair or removal.

The least recently used stream is evicted. A stream's version still comes from the index, and a linearizable read still
waits for its round. A read from the cache does not notice later corruption of the disk; the scrub does.
"""

from bisect import bisect_right
from collections import OrderedDict, defaultdict
from operator import attrgetter

import msgspec

from rewind_cluster.fast import native_fast_path
from rewind_cluster.protocol.client_messages import ChunkRow, pack_chunk, unpack_chunk

CACHE_BYTES_MAX = 64 * 1024 * 1024  # about 10,000 streams of twenty typical events
CACHED_STREAM_BYTES_MAX = 256 * 1024  # about 800 typical events; a longer stream would displace too many others
CACHED_EVENTS_MIN = 3  # Fewer are read from the store as fast as from here.
OVERHEAD_BYTES = 800  # the objects around a stream's rows: its key, the longest name, and its slots in two tables

Key = tuple[int, int, str]  # partition, context and stream

_first_version = attrgetter("first_version")
_events = attrgetter("events")


class CachedStream(msgspec.Struct, frozen=True, gc=False):
    """Consecutive rows of a stream. They are packed, so that they are one object of a known size."""

    first_version: int
    last_version: int
    first_position: int
    rows: bytes

    def rows_after(self, version: int) -> list[ChunkRow]:
        """Return the rows from the one that holds the event after `version`."""
        rows = unpack_chunk(self.rows)
        return rows[bisect_right(rows, version + 1, key=_first_version) - 1 :]


@native_fast_path()
def advance_chunk(packed: bytes, version: int, newer: list[ChunkRow]) -> tuple[int, int, bytes]:
    """Return packed rows from the one that holds the event after `version`, followed by `newer`.

    The version and the position of their first event come first.
    """
    rows = CachedStream(0, 0, 0, packed).rows_after(version) + newer
    return rows[0].first_version, rows[0].position, bytes(memoryview(pack_chunk(rows)))


class StreamCache:
    """The cached streams of one node. Beyond `bytes_max`, the least recently used are evicted."""

    def __init__(self, bytes_max: int = CACHE_BYTES_MAX) -> None:
        self.bytes_max = bytes_max
        self.events_min = CACHED_EVENTS_MIN
        self.size = 0  # in bytes
        self.hits = self.misses = 0
        self.streams: OrderedDict[Key, CachedStream] = OrderedDict()
        self._keys: defaultdict[int, dict[int, set[Key]]] = defaultdict(dict)  # by partition and context

    def get(self, key: Key, after: int) -> CachedStream | None:
        """Return a cached stream if it has the event that follows version `after`."""
        found = self.streams.get(key)
        if found is None or not found.first_version <= after + 1 <= found.last_version:
            self.misses += 1
            return None
        self.hits += 1
        self.streams.move_to_end(key)
        return found

    def put(self, key: Key, rows: list[ChunkRow], last_version: int, packed: bytes = b"") -> None:
        """Replace a stream's rows with consecutive ones that end at `last_version`, unless those are too large."""
        if sum(map(len, map(_events, rows))) > CACHED_STREAM_BYTES_MAX:
            return
        packed = bytes(memoryview(packed or pack_chunk(rows)))  # The copy leaves out the encoder's spare room.
        self._keep(key, CachedStream(rows[0].first_version, last_version, rows[0].position, packed))

    def advance(self, key: Key, after: int, newer: list[ChunkRow], last_version: int) -> bytes:
        """Do a `get` that hits and, with `newer` rows, the `put` that follows it; return the rows, still packed."""
        first_version, first_position, packed = advance_chunk(self.streams[key].rows, after, newer)
        self.hits += 1
        if newer:
            self._keep(key, CachedStream(first_version, last_version, first_position, packed))
        else:
            self.streams.move_to_end(key)
        return packed

    def _keep(self, key: Key, stream: CachedStream) -> None:
        if (replaced := self.streams.get(key)) is None:
            self._keys[key[0]].setdefault(key[1], set()).add(key)
        else:
            self.size -= len(replaced.rows) + OVERHEAD_BYTES
        self.streams[key] = stream
        self.streams.move_to_end(key)
        self.size += len(stream.rows) + OVERHEAD_BYTES
        while self.size > self.bytes_max:
            self.drop(next(iter(self.streams)))

    def drop(self, key: Key) -> None:
        """Drop a stream, if it is cached."""
        if (dropped := self.streams.pop(key, None)) is not None:
            self.size -= len(dropped.rows) + OVERHEAD_BYTES
            contexts = self._keys[key[0]]
            contexts[key[1]].remove(key)
            if not contexts[key[1]]:
                del contexts[key[1]]

    def drop_expired(self, partition: int, context: int, position: int) -> None:
        """Drop those of a context's streams that have a cached event at or below `position`."""
        for key in list(self._keys[partition].get(context, ())):
            if self.streams[key].first_position <= position:
                self.drop(key)

    def drop_partition(self, partition: int) -> None:
        """Drop all streams of a partition."""
        for key in [key for keys in self._keys[partition].values() for key in keys]:
            self.drop(key)
