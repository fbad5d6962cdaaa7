"""The writer of a checkpoint of the stream index, which turns the rows in memory into one stored segment per context.

A *row* points from a range of a stream's versions to the log. A *table* has a context's packed rows by stream, see
`row_tables`, and a *segment* has them in the store, sorted by stream and version. The tables are frozen: nothing may
change them, because lookups use them until the segments are published.

No turn of the node's loop may take long, so the work is done in many calls of `write`, each with a *budget* of rows.
The contexts are written one after another, each in these steps:

1. Distribute its streams' names to the buckets of a `SampleSort`.
2. Take the next names in order. Check that each stream which does not begin at version 1 continues its stored rows.
3. Pass those streams' rows to the `SegmentWriter`, in *slices*. Repeat from step 2.
4. Let that writer store the segment's Bloom filter.

After the last context, the pages that the deletion table will write are read. A call ends when the budget is spent, a
large filter is unfinished, or a read has to wait for the disk. The next call goes on from there. Only an `attempt`
waits without blocking the node, so every read of the store must be within one. An attempt must not write, and may be
repeated.

Nothing here makes a segment live. `StreamIndex.finish_checkpoint` publishes `written` in the commit that stores the
checkpoint's index. After a crash before that, the segments are deleted, and their entries are applied again.
"""

from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import islice, pairwise

from rewind_cluster.fast import native_implementation
from rewind_node.partition.indexes.deletion_table import DeletionTable
from rewind_node.partition.indexes.row_tables import Table, as_list, first_version_of, version_mismatch
from rewind_node.partition.indexes.sample_sort import SampleSort
from rewind_node.storage.base.page_cache import WAITING, PageCache, Waiting
from rewind_node.storage.index.segment_tree import StreamSegments, StreamVersion
from rewind_node.storage.index.segments import SegmentWriter
from rewind_node.storage.index.stream_blocks import LOWEST_STREAM, ROW

ROWS_AT_ONCE = 256  # the rows of a slice at most, and the names that are taken together
NAMES_DISTRIBUTED_PER_ROW = 8  # names distributed to buckets in the time that writing one row takes

Slice = tuple[Sequence[bytes], Sequence[bytes]]  # parallel lists of stream names and rows
_CONTINUING = ROW.pack(2, 0, 0, 0, 0)  # packed rows that sort at or after this one do not begin their stream


@dataclass(slots=True)
class _Writing:
    """A context's rows while they are being written to the store."""

    sorting: SampleSort
    slices: Iterator[Slice | Waiting]
    writer: SegmentWriter


class CheckpointWriter:
    """The writer of one checkpoint's rows. `tables` and their `row_counts` are by context.

    `may_have_holes` returns whether a context's streams may skip versions, because deleted events have left the log.
    """

    def __init__(
        self,
        tables: Mapping[int, Table],
        row_counts: Mapping[int, int],
        segments: StreamSegments,
        deletions: DeletionTable,
        cache: PageCache,
        may_have_holes: Callable[[int], bool],
    ) -> None:
        self.written: list[tuple[int, SegmentWriter]] = []  # the finished segments, each with its context
        self.rows_left = sum(row_counts.values())
        self.has_waited = False  # whether any call has had to wait for the disk
        self._unwritten = deque(sorted(row_counts.items()))  # the other contexts, each with its number of rows
        self._writing: _Writing | None = None  # the first of those, once it is begun
        self._budget = 0  # the rows that the current call may still write
        self._tables = tables
        self._segments = segments
        self._deletions = deletions
        self._cache = cache
        self._may_have_holes = may_have_holes

    def close(self) -> None:
        """Abandon the checkpoint, and break the reference cycles through the slices and through the owner."""
        self._writing, self._may_have_holes = None, lambda _: True

    def write(self, count_max: int) -> bool:
        """Write about `count_max` more rows, and return whether the checkpoint is ready to be published.

        Raises `DamagedError` where a stream's rows do not continue those that are stored.
        """
        self._budget = count_max
        while self._unwritten:
            context, row_count = self._unwritten[0]
            writing = self._writing = self._writing or self._begin_writing(context, row_count)
            if not writing.sorting.distributed:  # If names are left after this, the budget is spent.
                count = writing.sorting.distribute(self._budget * NAMES_DISTRIBUTED_PER_ROW)
                self._budget -= count // NAMES_DISTRIBUTED_PER_ROW
            if self._budget <= 0 or not self._write_segment(writing):
                return False
            self.written.append((self._unwritten.popleft()[0], writing.writer))
            self._writing = None
        return self._is_read(self._deletions.prefetch)

    def _begin_writing(self, context: int, row_count: int) -> _Writing:
        table = self._tables[context]
        sorting = SampleSort(table)  # text sorts by code points, which is the order of its UTF-8
        slices = self._slices(context, table, sorting.in_order())
        return _Writing(sorting, slices, self._segments.writer(context, row_count))

    def _write_segment(self, writing: _Writing) -> bool:
        """Go on with a context's segment within the budget, and return whether it is finished."""
        for each in writing.slices:
            if each is WAITING:
                return False
            names, rows = each
            writing.writer.add(names, rows)
            self._budget -= len(rows)
            self.rows_left -= len(rows)
            if self._budget <= 0:
                return False
        return writing.writer.finish()

    def _slices(self, context: int, table: Table, in_order: Iterator[str]) -> Iterator[Slice | Waiting]:
        """Yield a table's rows with their streams, in key order and some at a time, or `WAITING` for the disk."""
        while streams := list(islice(in_order, ROWS_AT_ONCE)):
            names, rows, continued, long = _gather_rows(table, streams, ROWS_AT_ONCE)
            if unchecked := deque(continued and self._unconfirmed(context, continued)):
                check = partial(self._cache.read_each, partial(self._check_continued, context), unchecked)
                while not self._is_read(check):
                    yield WAITING
            yield from _cut_into_slices(table, names, rows, long)

    def _unconfirmed(self, context: int, continued: list[StreamVersion]) -> list[StreamVersion]:
        """Return the streams that need `_check_continued`: usually none, but all if their blocks are not cached."""
        expired_index = self._deletions.watermark(context).index
        found = self._cache.attempt(self, self._segments.unconfirmed, context, continued, expired_index)
        return continued if found is WAITING else found

    # Short form: `unconfirmed` in `fast/streams.pxi`.
    def _check_continued(self, context: int, first: StreamVersion) -> None:
        """Raise `DamagedError` unless a stream's first row in memory continues its unexpired rows in the store."""
        stream, first_version = first[0].decode(), first[1]
        before = self._segments.row_at(context, stream, first_version - 1)
        is_left = before is not None and before.entry_index > self._deletions.watermark(context).index
        version = before.last_version if before and is_left else 0
        if version >= first_version or (version + 1 < first_version and not self._may_have_holes(context)):
            raise version_mismatch(stream, version, as_list(self._tables[context][stream])[0])

    def _is_read(self, read: Callable[[], None]) -> bool:
        """Attempt the reads that the checkpoint needs next, and return False if they wait for the disk."""
        is_waiting = self._cache.attempt(self, read) is WAITING
        self.has_waited |= is_waiting
        return not is_waiting


@native_implementation()
def _gather_rows(
    table: Table, streams: list[str], rows_max: int
) -> tuple[list[bytes], list[bytes], list[StreamVersion], list[int]]:
    """Return the names and the rows of some streams as parallel lists, and two lists about them.

    The first has the streams that continue stored rows, each with the version at which its rows begin. Of a stream with
    more than `rows_max` rows only the first is taken, and the second list has the offsets of those. Names below
    `LOWEST_STREAM` are keys of the tag index, whose rows need not continue each other.
    """
    names: list[bytes] = []
    rows: list[bytes] = []
    continued: list[StreamVersion] = []
    long: list[int] = []
    for stream in streams:
        name, own = stream.encode(), as_list(table[stream])
        if len(own) > rows_max:
            long.append(len(rows))
            own = own[:1]
        names += [name] * len(own)
        rows += own
        if own[0] >= _CONTINUING and stream >= LOWEST_STREAM:
            continued.append((name, first_version_of(own[0])))
    return names, rows, continued, long


def _cut_into_slices(table: Table, names: list[bytes], rows: list[bytes], long: list[int]) -> Iterator[Slice]:
    """Yield gathered rows in slices, and among them those of the long streams, which may fill a whole checkpoint."""
    for before, end in pairwise([-1, *long, len(rows)]):
        for start in range(before + 1, end, ROWS_AT_ONCE):
            stop = min(end, start + ROWS_AT_ONCE)
            yield names[start:stop], rows[start:stop]
        own = as_list(table[names[end].decode()]) if end < len(rows) else []
        for start in range(0, len(own), ROWS_AT_ONCE):
            part = own[start : start + ROWS_AT_ONCE]
            yield [names[end]] * len(part), part
