"""The removal of erased fields on the way to readers, until compaction has removed them from the log.

Parsing an append of 8 MiB would take seconds. So its events are divided into pieces, and a read parses and pays for
only those pieces that it sends.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import compress, count
from typing import NamedTuple

from rewind_cluster.columns import ID_BYTES, Events, pack_events, unpack_events
from rewind_cluster.deletion.fields import TAGS_PREFIX, Content, is_in_data, with_contents, without_fields
from rewind_cluster.errors import DamagedError
from rewind_cluster.protocol.client_messages import ChunkRow
from rewind_cluster.records import RecordBatch
from rewind_cluster.repetitions import CONTENT_END, FINGERPRINT_BYTES
from rewind_node.partition.indexes.deletion_table import StreamDeletions
from rewind_node.partition.reads.selection import LoggedRun, RemovedRun, SparseRun, streams_and_versions

PIECE_COST = 4 * 1024 * 1024  # A piece ends with the event that reaches this: 64 KiB of JSON, or about 7 ms.
FIELD_COST = 256  # for looking up whether one of a stream's erased fields concerns an event

Rows = Sequence[StreamDeletions | None]  # for each event, the deletions of its stream if that has fields to remove


def _pieces(events: Events, rows: Rows, *, reverse: bool) -> list[tuple[int, int, int]]:
    """Return the start, the stop and the cost of each piece, in the order of reading."""
    if events.event_count != len(rows):
        raise DamagedError(f"a run of {len(rows)} events holds {events.event_count}")
    pieces, start, cost = [], 0, 0
    for stop, row in enumerate(rows, 1):
        cost += Content.of(events, stop - 1).cost + FIELD_COST * len(row.fields) if row else 0
        if cost >= PIECE_COST or stop == len(rows):
            pieces.append((start, stop, cost))
            start, cost = stop, 0
    return pieces[::-1] if reverse else pieces


def _pack_piece(events: Events, rows: Rows, versions: Sequence[int], start: int, stop: int) -> bytes:
    contents = {
        offset - start: without_fields(events.types[offset], Content.of(events, offset), fields).content
        for offset, row in enumerate(rows[start:stop], start)
        if row and (fields := row.fields_of(versions[offset]))
    }
    return pack_events(with_contents(events.slice(start, stop), contents))


def remove_in_parts(
    parts: list[ChunkRow], deletions: StreamDeletions, after: int, *, reverse: bool
) -> tuple[list[ChunkRow], bool, int]:
    """Return the first pieces of a stream's parts, whether there are more, and their cost.

    A forward read begins above version `after`, and a reverse read at it.
    """
    done: list[ChunkRow] = []
    total = 0
    for part in parts:
        events = unpack_events(part.events)
        versions = range(part.first_version, part.first_version + events.event_count)
        rows = [deletions] * len(versions)
        for start, stop, cost in _pieces(events, rows, reverse=reverse):
            if total >= PIECE_COST:
                return done, True, total
            if versions[start] <= after if reverse else versions[stop - 1] > after:
                packed = _pack_piece(events, rows, versions, start, stop)
                done.append(ChunkRow(versions[start], part.position + start, part.timestamp + start, packed))
                total += cost
    return done, False, total


class UnreducedRun(NamedTuple):
    """A run that may still have erased fields of the streams in `deletions`. Readers get only its `pieces`."""

    logged: LoggedRun
    deletions: Mapping[str, StreamDeletions]

    def pieces(self, after: int, charge: Callable[[int], None], *, reverse: bool) -> Iterator[LoggedRun]:
        """Yield shorter runs without those fields, from the one in which a range that begins at `after` goes on."""
        logged = self.logged
        if logged.position > after if reverse else logged.last_position <= after:
            return
        events, (streams, versions) = unpack_events(logged.events), streams_and_versions(logged.run)
        rows, offsets = [*map(self.deletions.get, streams)], logged.offsets_of(range(len(streams)))
        bounds = [0, *offsets[1:], logged.last_position + 1 - logged.position]  # Pieces span a sparse run's holes too.
        for start, stop, cost in _pieces(events, rows, reverse=reverse):
            first, length = bounds[start], bounds[stop] - bounds[start]
            position, timestamp = logged.position + first, logged.timestamp + first
            if position > after if reverse else position + length - 1 <= after:
                continue
            charge(cost)
            run = RecordBatch.rewritten(0, streams[start:stop], versions[start:stop], None)
            packed = _pack_piece(events, rows, versions, start, stop)
            if isinstance(logged, SparseRun):
                own = [offset - first for offset in offsets[start:stop]]
                yield SparseRun(position, timestamp, run, packed, offsets=own, length=length)
            else:
                yield LoggedRun(position, timestamp, run, packed)


Runs = list[LoggedRun | RemovedRun | UnreducedRun]


def mark_unreduced(runs: Runs, deletions: Mapping[str, StreamDeletions], compacted: int) -> Runs:
    """Wrap the runs of streams whose fields were erased after index `compacted`, up to which the log is compacted."""
    if not (pending := {stream: row for stream, row in deletions.items() if row.fields_index > compacted}):
        return runs
    return [
        UnreducedRun(each, pending) if isinstance(each, LoggedRun) and _may_have_fields(each.run, pending) else each
        for each in runs
    ]


def _may_have_fields(run: RecordBatch, deletions: Mapping[str, StreamDeletions]) -> bool:
    parts = compress(count(), map(deletions.__contains__, run.streams))
    return any(run.counts or deletions[run.streams[part]].fields_of(run.first_versions[part]) for part in parts)


def readable_runs(
    runs: Runs, after: int, charge: Callable[[int], None], *, reverse: bool
) -> Iterator[LoggedRun | RemovedRun]:
    """Yield an entry's runs in the order of reading. Fields are removed only when the reader gets that far."""
    for each in reversed(runs) if reverse else runs:
        if isinstance(each, UnreducedRun):
            yield from each.pieces(after, charge, reverse=reverse)
        else:
            yield each


def without_comparing_erased(
    stored: bytes, wanted: bytes, named_tags: frozenset[str], deletions: StreamDeletions, first_version: int
) -> bytes:
    """Return stored fingerprints that equal the wanted ones in their data, or their named tags, if those lost fields.

    Such a part cannot be compared after compaction, and before it, the answer would confirm a guess.
    """
    result = bytearray(stored)
    for version, at in enumerate(range(0, len(stored), FINGERPRINT_BYTES), first_version):
        fields = deletions.fields_of(version)
        labels = tuple(f"{field.removeprefix(TAGS_PREFIX)}:" for field in fields if field.startswith(TAGS_PREFIX))
        start = ID_BYTES if any(map(is_in_data, fields)) else CONTENT_END
        stop = FINGERPRINT_BYTES if labels and any(tag.startswith(labels) for tag in named_tags) else CONTENT_END
        result[at + start : at + stop] = wanted[at + start : at + stop]
    return bytes(result)
