"""Separated appends: those of a backup whose streams or marks a split puts into different partitions.

Their events are restored, but the new cluster refuses such an append with `CrossPartition`. The count is a lower bound,
because compaction and earlier splits drop the record of which streams were appended to together.

The count is stored with each parent's last counted index, so a resumed run counts nothing twice.
"""

from collections.abc import Callable, Iterator, Sequence
from itertools import zip_longest

import msgspec

from rewind_cluster.columns import starts
from rewind_cluster.entry import RECORDS, Entry
from rewind_cluster.records import NO_SESSION, RUN, RecordKind, iterate_body, unpack_marking, unpack_run


class Separated(msgspec.Struct, frozen=True, array_like=True):
    """The number of separated appends. The newest has `timestamp`, and two of its `names` are in different children."""

    count: int = 0
    timestamp: int = 0
    names: tuple[str, ...] = ()


def count_separated(known: Separated, entries: Sequence[Entry], owner: Callable[[int, str], int]) -> Separated:
    """Add the separated appends of some entries. `owner` returns the child of a context's stream or mark."""
    for entry in entries:
        for names in _names_of_appends(entry):
            name_by_child = {owner(entry.context, name): name for name in names}
            if len(name_by_child) > 1:
                newest = max((known.timestamp, known.names), (entry.timestamp, tuple(name_by_child.values())[:2]))
                known = Separated(known.count + 1, *newest)
    return known


def _names_of_appends(entry: Entry) -> Iterator[Sequence[str]]:
    """Yield the streams and marks of an entry's appends. Most appends to a single stream are left out, for speed."""
    records = list(iterate_body(entry.body)) if entry.kind is RECORDS and not entry.horizon else []
    streams_of_marks: Sequence[str] = ()
    for record, following in zip_longest(records, records[1:]):
        if record.kind == RecordKind.MARK:
            yield (*streams_of_marks, *unpack_marking(record.payload).marks)
            streams_of_marks = ()
        elif record.kind == RUN and (run := unpack_run(record.payload)).session != NO_SESSION:
            # Marks without a session belong to the run before them, which is then one append.
            if following and following.kind == RecordKind.MARK and not unpack_marking(following.payload).session:
                streams_of_marks = run.streams
            elif run.parts is not None:
                yield from (run.streams[start:stop] for start, stop in starts(run.parts, run.append_count))
