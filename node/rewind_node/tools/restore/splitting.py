"""Splitting: the entries of a backup's partition, the *parent*, are reduced to those of each of its *children*.

`restore --split K` makes K children of each parent. A partition owns a range of *slots*, the hash values of stream
names, and K times as many ranges subdivide the old ones exactly. So each child has one parent. Its log has the parent's
indexes, terms, timestamps, positions and digests, but only its own streams and marks.

| in the parent                 | in each child                                                                   |
|-------------------------------|---------------------------------------------------------------------------------|
| events, deletions, marks      | those of its slots. All of an ordered context goes to one child                 |
| consumer group operations     | all, because they name positions. See `partition.groups.group_pruning`          |
| reasons of parked events      | those of its events, because a sibling would not remove one with its event      |
| sessions and refusals         | none, because no client of the old cluster can go on in the new one             |
| snapshots                     | the state that these records give, so that they still pass a replica's check    |
| watermarks, gaps, other kinds | unchanged                                                                       |

A snapshot is logged as several consecutive entries, its *parts*. A child's entry depends only on the parent's entry, or
on all parts of a snapshot, and on the child's earlier entries. So a restore can resume anywhere, and all seeds get
equal logs.

In an ordered context, a group or parked event that was refused at the parent's limit may appear in the child. The
operator deletes or discards it. If that child is then not compacted, its next deletion of a stream resumes compaction.

An ordered context's child is its number modulo K, which its record in partition 0 then names. A partial entry keeps its
horizon. A split entry has none, and can be split again or compacted like any other.

Each child has a header and an index row for every old entry, and a run of appends becomes up to K smaller ones. With
`--split 4` and events of 256 bytes, the logs grow by 3 % if an entry has 100 events, by 20 % with ten, and by 90 % with
one. `read_all` then takes 1.4 to 4.3 times the CPU time, and a stream's read up to 1.4 times. Entries that have lost
single events are slower still, because each stretch of consecutive positions becomes a record.
"""

import re
from bisect import bisect_right
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field

from msgspec.structs import replace

from rewind_cluster.columns import Events, pack_events, starts, unpack_events
from rewind_cluster.control_records import unpack_control
from rewind_cluster.deletion.erasure import ERASED_REASON
from rewind_cluster.deletion.records import unpack_deletion
from rewind_cluster.entry import RECORDS, Entry
from rewind_cluster.errors import DamagedError
from rewind_cluster.group_records import Settle, pack_operation, unpack_operation
from rewind_cluster.lineage import children
from rewind_cluster.names import CONTROL, SLOTS, slot
from rewind_cluster.records import (
    NO_SESSION,
    RUN,
    Marking,
    Record,
    RecordBatch,
    RecordKind,
    iterate_body,
    pack_record,
    pack_run,
    unpack_marking,
    unpack_run,
)
from rewind_node.partition.applied.group_state import VANISHED, GroupState
from rewind_node.partition.applied.snapshots import Snapshot, decode_snapshot, pack_snapshot, unpack_part
from rewind_node.partition.deletion.entry_compaction import pack_stretches
from rewind_node.storage.base.layout import GroupRow

# A child gets this empty record in place of a deletion in another child's stream.
_SIBLING_DELETION = pack_record(RecordKind.SIBLING_DELETION, ())
_OF_SESSIONS = (RecordKind.SESSION, RecordKind.REFUSAL)
_FOR_ALL = (RecordKind.WATERMARK, RecordKind.GONE, RecordKind.SIBLING_DELETION)
# Applying makes these reasons without a record that has them, so a child's snapshot must keep them too.
_REPLICAS_REASON = re.compile(rf"{VANISHED}(; \d+ attempts in all| \d+ times in its replay)")

# Returns the stored entry of a partition that has a position of a context, if there is one.
EntryAt = Callable[[int, int, int], Entry | None]


class _Reasons:
    """The reasons of parked events that a parent's children may keep. A reason may quote its event."""

    def __init__(self, partitions: Sequence[int], stored: EntryAt) -> None:
        self._partitions = partitions
        self._stored = stored
        # The entries that are split and not stored yet, by context. Each row has one entry's versions, by child.
        self._rows: defaultdict[int, list[Sequence[Entry]]] = defaultdict(list)
        # Parked events are often neighbours. So this keeps the child, context and positions of the last entry that was
        # searched, and those of the positions that have an event there.
        self._searched: tuple[int, int, range, set[int]] = 0, 0, range(0), set()

    def add(self, row: Sequence[Entry]) -> None:
        """Record the children's versions of the next entry."""
        if row[0].event_count:
            self._rows[row[0].context].append(row)

    def kept(self, child: int, context: int, position: int, reason: str) -> str:
        """Return the reason if the child's log has the event, or else the text that replaces it."""
        is_kept = reason == ERASED_REASON or _REPLICAS_REASON.fullmatch(reason) or self._has(child, context, position)
        return reason if is_kept else ERASED_REASON

    def _has(self, child: int, context: int, position: int) -> bool:
        if self._searched[:2] != (child, context) or position not in self._searched[2]:
            rows = self._rows[context]
            number = bisect_right(rows, position, key=lambda row: row[0].first_position)
            entry = rows[number - 1][child] if number else self._stored(self._partitions[child], context, position)
            if entry is None:
                return False
            positions = range(entry.first_position, entry.first_position + entry.event_count)
            self._searched = child, context, positions, _event_positions(entry)
        return position in self._searched[3]


@dataclass(slots=True)
class _Body:
    """A child's records of one entry, and the offsets of their events in that entry."""

    records: list[bytes] = field(default_factory=list)
    offsets: list[int] = field(default_factory=list)


class Splitter:
    """The split of a cluster into `partitions`, of which each parent has `split`. Methods raise `DamagedError`.

    `control_log` has the entries of partition 0 that are restored already. Later ones must be split before the entries
    of the contexts that they create. `stored` finds the children's entries that earlier calls of `split` have returned.
    """

    def __init__(
        self, partitions: int, split: int, control_log: Iterable[Entry], stored: EntryAt = lambda *_: None
    ) -> None:
        self._partitions = partitions
        self._split = split
        self._stored = stored
        records = (record for entry in control_log for record in unpack_control(entry))
        # A context's record is (number, name, partition). Only an ordered context has a partition.
        self._ordered = {payload[0] for kind, payload in records if kind == RecordKind.CONTEXT and payload[2]}

    def split(self, parent: int, entries: Sequence[Entry]) -> dict[int, list[Entry]]:
        """Return each child's version of consecutive entries, which must not end within a snapshot."""
        if parent == CONTROL:
            return {CONTROL: list(map(self._move_ordered_contexts, entries))}
        rows: list[Sequence[Entry]] = []  # Each row has one entry's versions, by child.
        parts: list[tuple[Entry, Record]] = []
        reasons = _Reasons(children(parent, self._split), self._stored)
        for entry in entries:
            part = _snapshot_part(entry)
            first, is_last = (0, False) if part is None else unpack_part(part.payload)
            # Each part names its snapshot's first index. Any other entry interrupts the snapshot collected so far.
            if parts and parts[0][0].index != first:
                rows += self._abandon(parts)
                parts = []
            if part is None:
                rows.append(self._split_entry(entry, reasons))
                reasons.add(rows[-1])
                continue
            parts.append((entry, part))
            if is_last:
                rows += self._split_snapshot(parts, reasons) if parts[0][0].index == first else self._abandon(parts)
                parts = []
        assert not parts
        # The rows, one per entry, are transposed into one list of entries per child.
        return dict(zip(children(parent, self._split), map(list, zip(*rows, strict=True)), strict=True))

    def owner(self, context: int, name: str) -> int:
        """Return which of a parent's children, counted from 0, gets a stream or a mark."""
        if context in self._ordered:
            return context % self._split
        return slot(name) * self._partitions // SLOTS % self._split

    def _group_owners(self, context: int) -> Sequence[int]:
        return [self.owner(context, "")] if context in self._ordered else range(self._split)

    def _move_ordered_contexts(self, entry: Entry) -> Entry:
        """Return an entry of partition 0 in which each new ordered context is in a child of its partition."""
        records, is_changed = [], False
        for record in iterate_body(entry.body) if entry.kind is RECORDS else ():
            if record.kind == RecordKind.CONTEXT and record.payload[2]:
                number, name, parent, *later = record.payload
                self._ordered.add(number)
                child = children(parent, self._split)[self.owner(number, "")]
                records.append(pack_record(record.kind, (number, name, child, *later)))
                is_changed = True
            else:
                records.append(_bytes_of(entry, record))
        return entry.as_split(b"".join(records)) if is_changed else entry

    # Entries of data partitions.

    def _split_entry(self, entry: Entry, reasons: _Reasons) -> Sequence[Entry]:
        records = list(iterate_body(entry.body)) if entry.kind is RECORDS else []
        if not entry.event_count and all(record.kind in _FOR_ALL for record in records):
            return [entry] * self._split
        bodies = [_Body() for _ in range(self._split)]
        event_offsets = entry.event_offsets
        for record in records:
            if record.kind == RUN:
                self._split_run(entry, record, event_offsets, bodies)
            else:
                for child, packed in self._split_record(entry, record, reasons):
                    bodies[child].records.append(packed)
        # Only a compacted entry has a horizon. Its children stay compacted entries.
        if entry.horizon:
            return [entry.as_partial(b"".join(body.records), entry.horizon) for body in bodies]
        return [entry.as_split(b"".join(body.records), body.offsets) for body in bodies]

    def _split_run(self, entry: Entry, record: Record, event_offsets: Sequence[int], bodies: list[_Body]) -> None:
        """Add to each child's body its share of a *run*, a batch of appends.

        A *part* of a run is the events that one append has for one stream. `event_offsets` has the distance of each of
        the entry's events from the entry's first position.
        """
        run, events = unpack_run(record.payload), unpack_events(record.events)
        in_entry = event_offsets[run.offset : run.offset + run.event_count]
        if not len(in_entry) == run.event_count == events.event_count:
            raise DamagedError(f"entry {entry.index} has a run that does not fit its events")
        parts_by_child: dict[int, list[int]] = {}
        for part, stream in enumerate(run.streams):
            parts_by_child.setdefault(self.owner(entry.context, stream), []).append(part)
        bounds = None if run.counts is None else list(starts(run.counts, len(run.streams)))
        for child, parts in parts_by_child.items():
            body = bodies[child]
            numbers = parts if bounds is None else [number for part in parts for number in range(*bounds[part])]
            if entry.horizon:
                # A compacted entry needs one record for each stretch of consecutive positions.
                body.records += pack_stretches(run, events, numbers, in_entry)
            else:
                body.records.append(_pack_parts(run, parts, events.select(numbers), len(body.offsets)))
                body.offsets += [in_entry[number] for number in numbers]

    def _split_record(self, entry: Entry, record: Record, reasons: _Reasons) -> Iterator[tuple[int, bytes]]:
        """Yield the children that get something of a record without events, each with its record."""
        packed, everyone = _bytes_of(entry, record), range(self._split)
        if record.kind == RecordKind.DELETION:
            owner = self.owner(entry.context, unpack_deletion(record.payload).stream)
            yield from ((child, packed if child == owner else _SIBLING_DELETION) for child in everyone)
        elif record.kind == RecordKind.MARK:
            by_child: dict[int, dict[str, int]] = {}
            for name, value in unpack_marking(record.payload).marks.items():
                by_child.setdefault(self.owner(entry.context, name), {})[name] = value
            for child, marks in by_child.items():
                yield child, pack_record(RecordKind.MARK, Marking(NO_SESSION, 0, 0, marks))
        elif record.kind == RecordKind.GROUP:
            operation = unpack_operation(record.payload)
            for child in self._group_owners(operation.context):
                if isinstance(operation, Settle) and operation.parks:
                    parks = [
                        replace(park, reason=reasons.kept(child, operation.context, park.position, park.reason))
                        for park in operation.parks
                    ]
                    packed = pack_operation(operation._replace(parks=parks))
                yield child, packed
        elif record.kind in _FOR_ALL:
            yield from ((child, packed) for child in everyone)
        elif record.kind not in _OF_SESSIONS:
            raise DamagedError(
                f"entry {entry.index} holds a record of the unknown kind {record.kind}; upgrade this node"
            )

    # Snapshots.

    def _split_snapshot(self, parts: Sequence[tuple[Entry, Record]], reasons: _Reasons) -> list[Sequence[Entry]]:
        first = parts[0][0].index
        snapshot = decode_snapshot(b"".join(record.events for _, record in parts), f"at {parts[-1][0].index}")
        shares = (self._reduce(snapshot, child, reasons) for child in range(self._split))
        by_child = [pack_snapshot(share, first, len(parts)) for share in shares]
        return [[entry.as_split(body) for body in bodies] for (entry, _), *bodies in zip(parts, *by_child, strict=True)]

    def _reduce(self, snapshot: Snapshot, child: int, reasons: _Reasons) -> Snapshot:
        """Return a child's share of a snapshot: its groups and marks, and no sessions."""
        groups = [_unpruned(row, child, reasons) for row in snapshot.groups if child in self._group_owners(row.context)]
        marks = [row for row in snapshot.marks if self.owner(row.context, row.name) == child]
        return replace(snapshot, sessions=[], owners={}, groups=groups, marks=marks)

    def _abandon(self, parts: Sequence[tuple[Entry, Record]]) -> list[Sequence[Entry]]:
        """Return empty parts for a snapshot that nobody reads: it was never finished, or its start is compacted."""
        bodies = (pack_record(RecordKind.SNAPSHOT, (unpack_part(record.payload)[0], False)) for _, record in parts)
        return [[entry.as_split(body)] * self._split for (entry, _), body in zip(parts, bodies, strict=True)]


def is_unfinished_snapshot(entry: Entry) -> bool:
    """Return whether an entry is a part of a snapshot, and not its last."""
    part = _snapshot_part(entry)
    return part is not None and not unpack_part(part.payload)[1]


def _snapshot_part(entry: Entry) -> Record | None:
    record = next(iterate_body(entry.body), None) if entry.kind is RECORDS and not entry.event_count else None
    return record if record is not None and record.kind == RecordKind.SNAPSHOT else None


def _bytes_of(entry: Entry, record: Record) -> bytes:
    return bytes(entry.body[record.offset : record.offset + record.length])


def _pack_parts(run: RecordBatch, parts: Sequence[int], events: Events, offset: int) -> bytes:
    """Return the record of some parts of a run, which have these events and follow `offset` others."""
    streams, versions = [run.streams[part] for part in parts], [run.first_versions[part] for part in parts]
    counts = None if run.counts is None else [run.counts[part] for part in parts]
    return pack_run(RecordBatch.rewritten(offset, streams, versions, counts), pack_events(events))


def _event_positions(entry: Entry) -> set[int]:
    """Return the positions of the events in an entry's records, whether or not they are deleted."""
    offsets = entry.event_offsets
    runs = (unpack_run(record.payload) for record in iterate_body(entry.body) if record.kind == RUN)
    return {entry.first_position + each for run in runs for each in offsets[run.offset : run.offset + run.event_count]}


def _unpruned(row: GroupRow, child: int, reasons: _Reasons) -> GroupRow:
    """Return a group's row, flagged so that the child's leader removes the events of its siblings from it."""
    state = GroupState.unpack(row.state)
    state.needs_pruning = True
    for position, parked in state.parked.items():
        state.parked[position] = parked._replace(reason=reasons.kept(child, row.context, position, parked.reason))
    return row._replace(state=state.pack())
