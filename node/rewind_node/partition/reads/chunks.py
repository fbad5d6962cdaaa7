"""A stream's chunks, as they are sent. A *part* is the events of one append to one stream, and can have 8 MiB.

Readers hold two chunks each, and a gateway runs many readers. So a large part is sent in pieces, which every client
accepts, because it goes on after the last version that it got.
"""

from bisect import bisect_right
from itertools import accumulate
from types import SimpleNamespace

from rewind_cluster.columns import pack_events, unpack_events
from rewind_cluster.fast import native_fast_path
from rewind_cluster.protocol.client_messages import ChunkRow, pack_chunk
from rewind_cluster.wire import Frame
from rewind_node.partition.applied.applying import EventIndex
from rewind_node.partition.indexes.stream_cache import CACHED_STREAM_BYTES_MAX
from rewind_node.partition.reads.stream_reader import SHORT_CHUNK_PARTS_MIN, Chunk, StoredRuns, StreamReader, read_parts
from rewind_node.storage.base.errors import NotCachedError
from rewind_node.storage.base.layout import STREAMS
from rewind_node.storage.log.store import NodeStore, StreamRow

PART_BYTES_MAX = 1024 * 1024  # Each piece costs the node a read of the whole part, so smaller pieces would be slow.


def trim_chunk(chunk: Chunk, after: int | None, *, reverse: bool) -> Chunk:
    """Return a chunk with only the next events of a large part, which can only be its last. It keeps one at least.

    A forward read begins above version `after`, and a reverse read at it.
    """
    if not chunk.appends or len(chunk.appends[-1].events) <= PART_BYTES_MAX:
        return chunk
    *others, part = chunk.appends
    events = unpack_events(part.events)
    wanted = range(events.event_count)
    if after is not None:
        boundary = max(0, after + 1 - part.first_version)
        wanted = wanted[:boundary] if reverse else wanted[boundary:]
    if reverse:
        wanted = wanted[::-1]
    metadatas = events.metadatas or [None] * events.event_count
    sizes = (len(events.types[each]) + len(events.datas[each]) + len(metadatas[each] or b"") for each in wanted)
    room = PART_BYTES_MAX - sum(len(each.events) for each in others)
    kept = wanted[: max(0 if others else 1, bisect_right(list(accumulate(sizes)), room))]
    if kept:
        start = min(kept)
        packed = pack_events(events.slice(start, start + len(kept)))
        others.append(ChunkRow(part.first_version + start, part.position + start, part.timestamp + start, packed))
    return chunk._replace(appends=others, more=chunk.more or len(kept) < len(wanted))


@native_fast_path(
    SimpleNamespace(
        Chunk=Chunk,
        NotCachedError=NotCachedError,
        StoredRuns=StoredRuns,
        StreamRow=StreamRow,
        read_parts=read_parts,
        trim_chunk=trim_chunk,
        CACHED_STREAM_BYTES_MAX=CACHED_STREAM_BYTES_MAX,
        SHORT_CHUNK_PARTS_MIN=SHORT_CHUNK_PARTS_MIN,
        STREAMS=STREAMS,
    )
)
def packed_chunk(
    store: NodeStore,
    index: EventIndex,
    context: int,
    stream: str,
    after: int | None,
    count_max: int,
    bytes_max: int,
    reverse: bool,
) -> tuple[Chunk, Frame]:
    """Return the chunk that answers a read, and its packed parts.

    The native version in `fast/streams.pxi` takes a command's read: forward to the end of a stream that is not in the
    stream cache, and has nothing deleted, erased or expired.
    """
    reader = StreamReader(store, index)
    chunk = reader.chunk(context, stream, after, count_max, bytes_max, reverse=reverse, may_be_short=True)
    chunk = trim_chunk(chunk, after, reverse=reverse)
    return chunk, pack_chunk(chunk.appends)
