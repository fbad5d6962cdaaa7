"""The hiding of deleted and erased events from readers, in log entries that compaction has not rewritten yet.

The result is what the compacted entry would give, so a reader cannot tell whether a replica has compacted its log.
A *deleted* event is left out. An *erased* event keeps its place, but loses its ID, data and metadata.

A *run* is a record batch: consecutive appends of one session. A *part* is the events of one append to one stream.
"""

from collections.abc import Iterator, Mapping
from itertools import groupby

from rewind_cluster.columns import Events, pack_events, unpack_events
from rewind_cluster.deletion.erasure import erase
from rewind_cluster.errors import DamagedError
from rewind_cluster.protocol.client_messages import ChunkRow
from rewind_cluster.records import RecordBatch
from rewind_node.partition.indexes.deletion_table import StreamDeletions
from rewind_node.partition.reads.selection import LoggedRun, RemovedRun, SparseRun, streams_and_versions

_NONE = StreamDeletions()


def hide_in_part(part: ChunkRow, deletions: StreamDeletions) -> ChunkRow:
    """Return what readers see of a part. The caller leaves out parts whose events are all deleted."""
    skipped = max(0, deletions.first_version - part.first_version)
    if not skipped and not deletions.erased:
        return part
    events = unpack_events(part.events)
    events = events.slice(skipped, events.event_count)
    first = part.first_version + skipped
    erased = [offset for offset in range(events.event_count) if deletions.is_erased(first + offset)]
    return ChunkRow(first, part.position + skipped, part.timestamp + skipped, pack_events(erase(events, erased)))


# Short forms: `RangeBuilder.apply_deletions` and `RangeBuilder.build_row` in `fast/ranges.pxi`.
def hide_in_run(logged: LoggedRun, deletions: Mapping[str, StreamDeletions]) -> Iterator[LoggedRun | RemovedRun]:
    """Yield what readers see of a run: its remaining events as shorter runs, and the deleted positions between them."""
    if not any(deletions[stream].takes_events for stream in deletions.keys() & logged.run.streams):
        yield logged
        return
    streams, versions = streams_and_versions(logged.run)
    rows = [deletions.get(stream, _NONE) for stream in streams]
    erased = [offset for offset, row in enumerate(rows) if row.is_erased(versions[offset])]
    are_deleted = [version < row.first_version for version, row in zip(versions, rows, strict=True)]
    if not erased and not any(are_deleted):
        yield logged
        return
    events = unpack_events(logged.events)
    if events.event_count != len(streams):
        raise DamagedError(f"a run of {len(streams)} events holds {events.event_count}")
    events = erase(events, erased)
    if isinstance(logged, SparseRun):
        yield _thin_out(logged, events, [offset for offset, is_deleted in enumerate(are_deleted) if not is_deleted])
        return
    start = 0
    for is_deleted, group in groupby(are_deleted):
        stop = start + len(list(group))
        position, timestamp = logged.position + start, logged.timestamp + start
        if is_deleted:
            yield RemovedRun(position, logged.position + stop - 1, timestamp)
        else:
            run = RecordBatch.rewritten(logged.run.offset + start, streams[start:stop], versions[start:stop], None)
            yield LoggedRun(position, timestamp, run, pack_events(events.slice(start, stop)))
        start = stop


def _thin_out(logged: SparseRun, events: Events, kept: list[int]) -> SparseRun | RemovedRun:
    """Return a sparse run, reduced to the events with the numbers `kept`.

    A sparse run comes from a partition that a restore has split. It lists its events' offsets, so unlike other runs it
    need not be cut into pieces where events are missing.
    """
    if not kept:
        return RemovedRun(logged.position, logged.last_position, logged.timestamp)
    streams, versions = streams_and_versions(logged.run)
    columns = [streams[number] for number in kept], [versions[number] for number in kept]
    run = RecordBatch.rewritten(logged.run.offset, *columns, None)
    packed, offsets = pack_events(events.select(kept)), logged.offsets_of(kept)
    return SparseRun(logged.position, logged.timestamp, run, packed, offsets=offsets, length=logged.length)
