"""The scheduler of the merges in a partition's stream index, which keep its segments few and drop dead rows.

A *row* locates one append in the log, and a *segment* is an immutable, sorted run of rows; see `segment_tree`. Each
*context* (a namespace of streams) has its own list of segments, oldest first, and each checkpoint adds one. A *merge*
replaces consecutive segments with one, in many steps. Its inputs stay live until the last, so lookups never notice it.

- An ordinary merge takes the newest segments when `MERGED_AT_ONCE` are of one *level*, or about one size.
- A merge takes at most `SEGMENT_ROWS_MAX` rows, which bounds its time, memory and disk space, and the work that a
  restart loses. A segment with more than half as many is *full*, and is not merged with newer ones.
- Full segments would keep the rows of deleted streams for ever. So in a context with many deleted events, each new full
  segment is followed by a *cleaning* merge of older ones, which take turns.
- The largest merges take minutes, while a checkpoint adds a segment every ten seconds. So a much smaller merge
  *interrupts* a running one.
- A merge needs room for a second copy of its segments. Without that room it is *postponed*, which only slows lookups.
- Under retention a segment is dropped whole once its last entry has *expired*.

Segments are examined only for the contexts in these sets. A context may be in several.

- `_unchecked` waits until no merge runs. A context enters when it is loaded, it gets a segment, its oldest segment
  expires, its merge finishes or is cancelled, or its postponed merge has room. It leaves for `_begin_merge`.
- `_changed` is the part of `_unchecked` that is examined also while a merge runs. A context enters when it gets a
  segment, its oldest segment expires, or its merge finishes. It leaves for `_interrupt_merge`, or in `_begin_merge`.
- `_uncleaned` waits until `_begin_merge` finds no ordinary merge due. A context enters when an ordinary merge has made
  a full segment. It leaves in `_due_for_cleaning`, even if that finds nothing to clean.
- `postponed` waits for room on the disk. A context enters when its merge has no room to begin or to go on. It leaves
  for `_unchecked` when `has_work` sees room, or in `_begin_merge`, which tries again.

Of these, only `_unchecked` makes `has_work` true. So whatever may make a merge due must add the context there, and also
to `_changed` if that merge should not wait for a running one. For example, context 2 gets its eighth small segment
while a large merge runs, and enters both. `_interrupt_merge` takes it from `_changed`, and begins a small merge. When
that has finished, the large one goes on. After it, `_begin_merge` takes context 2 from `_unchecked`, and finds no work.

Two invariants hold between steps:

- A segment is the input of at most one merge, and is not dropped while that is in `_running`.
- Stored data belongs to a live segment, to one that is being written, or to a key in `garbage`. So a merge that ends
  without a live result puts its key there. What a crash leaves unfinished is found when the partition is loaded.
"""

from bisect import bisect_right
from collections.abc import Callable, Collection, Mapping, Sequence
from itertools import accumulate, takewhile

from rewind_node.storage.base import layout
from rewind_node.storage.base.damaged_keys import delete_index_range
from rewind_node.storage.base.tables import are_cached
from rewind_node.storage.index.segment_catalogue import Catalogue
from rewind_node.storage.index.segments import FILTER_BYTES_PER_COST, Merge, Prune, Segment, stored_bytes
from rewind_node.storage.log.store import NodeStore

# So many segments of one level are merged. A row is then rewritten once for each power of eight, and looking up a new
# stream checks the filters of about four segments per level.
MERGED_AT_ONCE = 8
# The largest merge needs 200 MB of memory and 2 to 5 GB of disk space. A partition with seven billion rows has 105 to
# 210 full segments, and each adds about 0.2 us to a lookup.
SEGMENT_ROWS_MAX = 1 << 26
ROWS_PER_DELETED_EVENT_MAX = 8  # A context with more rows than that has no cleaning merges.
INPUTS_MAX = 64  # A step of a merge takes a block of each input, so more of them would make a long turn.
STEP_COST = 8  # A compaction step costs at least as much as this many rows, because it writes a page or two.
DELETED_AT_ONCE = 64  # Blocks or filter pieces per deletion slice.
# A whole such slice counts as so many rows. It frees a page for each block, and a commit that frees thousands is slow.
DELETION_COST = 16 * DELETED_AT_ONCE
OWED_ROWS_MAX = 4096  # After a wait for the disk, a merge makes up for so many rows, which takes a few milliseconds.


class MergeScheduler:
    """The merges of the segments in one catalogue. Methods raise `DamagedError` on corruption.

    `pruning` returns, for a context, the function with which a merge drops the rows of deleted events, or None if no
    event of the context is missing. `deleted_events` has the number of events that were deleted from streams, by
    context. `on_replace` must be called whenever segments leave the catalogue, so only `_replace` removes any.
    """

    def __init__(
        self,
        store: NodeStore,
        catalogue: Catalogue,
        pruning: Callable[[int], Prune | None],
        deleted_events: Mapping[int, int],
        on_replace: Callable[[], None],
    ) -> None:
        self.row_bytes = stored_bytes(1, 24)  # For estimates. A checkpoint whose rows take more raises it.
        self.garbage = dict.fromkeys(catalogue.orphans())  # the keys of segments to be deleted, as an ordered set
        self.postponed: dict[int, int] = {}  # by context, the bytes that its merge needs
        self._unchecked = set(catalogue.segments)
        self._changed: set[int] = set()
        self._uncleaned: set[int] = set()
        # The unfinished merges, each with its context. Each has interrupted the one before it, so only the last works.
        self._running: list[tuple[int, Merge]] = []
        self._expired: dict[int, int] = {}  # by context, the entry up to which it has no events left
        self._owed_rows = 0  # the work that a wait for the disk has left undone
        self._store = store
        self._engine = store.engine
        self._catalogue = catalogue
        self._pruning = pruning
        self._deleted_events = deleted_events
        self._on_replace = on_replace

    def close(self) -> None:
        """Abandon the merges, and drop the references to the owner."""
        self._running, self._pruning = [], lambda _: None

    def segments_added(self, contexts: Collection[int]) -> None:
        """Record that each of these contexts has got a segment."""
        self._unchecked.update(contexts)
        self._changed.update(contexts)

    def expire(self, indexes: Mapping[int, int]) -> None:
        """Record up to which entry some contexts have no events left, so that their segments up to there go."""
        for context in indexes.keys() & self._catalogue.segments.keys():
            self._expired[context] = indexes[context]
            if self._catalogue.segments[context][0].through <= indexes[context]:
                self._unchecked.add(context)
                self._changed.add(context)

    @property
    def has_work(self) -> bool:
        """Whether `work` may have something to do. It first resumes the postponed merges that have room now."""
        if self.postponed:
            self._resume_postponed()
        return bool(self.garbage or self._unchecked or self._running or self._catalogue.unloaded)

    def _resume_postponed(self) -> None:
        for context in [context for context, size in self.postponed.items() if size <= self._store.space.usable_bytes]:
            del self.postponed[context]
            self._unchecked.add(context)

    def work(self, rows: int) -> None:
        """Do about `rows` rows' worth of work, or less if it has to wait for the disk.

        Each step does the first of these that applies:

        1. Read a slice of a segment's Bloom filter that is not in memory yet, because lookups are slow until then.
        2. Delete a slice of `garbage`, with half of `rows`, or with all if there is nothing else to do.
        3. If no merge runs, examine a context of `_unchecked`.
        4. If the disk is short of space, abandon the last merge.
        5. Examine a context of `_changed`, which may interrupt the last merge.
        6. Continue the last merge.
        """
        rows, self._owed_rows = rows + self._owed_rows, 0
        merging_share = rows // 2  # Deleting the inputs of a large merge must not hold up the small ones either.
        while rows > 0 and self.has_work:
            if self._is_waiting:
                self._owed_rows = min(rows, OWED_ROWS_MAX)
                return
            rows -= STEP_COST
            if self._catalogue.unloaded:
                rows -= self._catalogue.load_filter_slice(self) // FILTER_BYTES_PER_COST
            elif self.garbage and (rows >= merging_share or not (self._running or self._unchecked)):
                rows -= self._delete_slice()
            elif not self._running:
                self._begin_merge(self._unchecked.pop())
            elif not self._store.space.allows_growth():
                self._abandon_merge(*self._running.pop())
            # The checks must not outweigh the merge, as they would with many contexts that have few rows each.
            elif self._changed and self._running[-1][1].cost >= STEP_COST * len(self._changed):
                self._interrupt_merge(self._changed.pop())
            else:
                context, merge = self._running[-1]
                cost = merge.cost
                if merge.work(rows):
                    self._finish_merge(context, merge)
                rows -= merge.cost - cost

    @property
    def _is_waiting(self) -> bool:
        """Whether this scheduler, or the last merge, waits for pages from the disk."""
        waits = self._engine.cache.waits
        return self in waits or any(merge in waits for _, merge in self._running[-1:])

    def _begin_merge(self, context: int) -> None:
        """Drop expired segments, and begin an ordinary or a cleaning merge if one is due. No other merge is running."""
        self._changed.discard(context)
        self._drop_expired(context)
        self.postponed.pop(context, None)
        segments = self._catalogue.segments.get(context, [])
        if inputs := _due_for_merge(segments) or self._due_for_cleaning(context, segments):
            self._add_merge(context, inputs)

    def _due_for_cleaning(self, context: int, segments: Sequence[Segment]) -> Sequence[Segment]:
        """Return the inputs of a cleaning merge, or none. They begin with the segment that was written longest ago."""
        if context not in self._uncleaned:
            return ()
        self._uncleaned.remove(context)
        if ROWS_PER_DELETED_EVENT_MAX * self._deleted_events.get(context, 0) < sum(each.row_count for each in segments):
            return ()
        older = segments[: max(0, len(segments) - len(_after_last_full(segments)) - 1)]
        fitting = [offset for offset, each in enumerate(older) if each.row_count <= SEGMENT_ROWS_MAX]
        return _as_many_as_fit(older[min(fitting, key=lambda offset: older[offset].key) :]) if fitting else ()

    def _interrupt_merge(self, context: int) -> None:
        """Drop expired segments, and begin a merge of segments newer than all that are being merged, if it is small."""
        self._drop_expired(context)
        taken = self._keys_in_merges()
        newest_first = reversed(self._catalogue.segments.get(context, ()))
        inputs = _due_for_merge([*takewhile(lambda segment: segment.key not in taken, newest_first)][::-1])
        if inputs and self._running and 2 * self._bytes_of(inputs) <= self._bytes_of(self._running[-1][1].inputs):
            self._add_merge(context, inputs)

    def _drop_expired(self, context: int) -> None:
        """Cancel the merges whose inputs have all expired, and drop the expired segments that no merge needs."""
        expired_index = self._expired.get(context, 0)
        for number, merge in list(self._running):
            if number == context and merge.inputs[-1].through <= expired_index:
                self._running.remove((number, merge))
                self.garbage[merge.key] = None
                self._unchecked.add(context)
        taken, segments = self._keys_in_merges(), self._catalogue.segments.get(context, ())
        if expired := [*takewhile(lambda each: each.through <= expired_index and each.key not in taken, segments)]:
            self._replace(context, expired, None)

    def _keys_in_merges(self) -> set[bytes]:
        return {segment.key for _, merge in self._running for segment in merge.inputs}

    def _add_merge(self, context: int, inputs: Sequence[Segment]) -> None:
        """Begin a merge, or postpone it if the disk lacks room."""
        if (size := self._bytes_of(inputs)) > self._store.space.usable_bytes:
            self.postponed[context] = size
            return
        key = self._catalogue.new_key(context, self.garbage)
        self._running.append((context, Merge(self._store, inputs, key, self._pruning(context))))

    def _bytes_of(self, segments: Sequence[Segment]) -> int:
        return self.row_bytes * sum(segment.row_count for segment in segments)

    def _abandon_merge(self, context: int, merge: Merge) -> None:
        """Give back the space of a merge. Its estimate may be too low, so the next try waits for twice as much."""
        self.garbage[merge.key] = None
        self.postponed[context] = 2 * self._bytes_of(merge.inputs)

    def _finish_merge(self, context: int, merge: Merge) -> None:
        """Put the result of the last merge in the place of its inputs. If it has dropped all rows, there is none."""
        merged = merge.segment
        if _is_full(merged) and merge.inputs[-1] in _after_last_full(self._catalogue.segments[context]):
            self._uncleaned.add(context)
        self._replace(context, merge.inputs, merged if merged.row_count else None)
        if not merged.row_count:
            self.garbage[merged.key] = None
        self._unchecked.add(context)
        self._changed.add(context)
        self._running.pop()

    def _replace(self, context: int, inputs: Sequence[Segment], merged: Segment | None) -> None:
        self._on_replace()
        self._catalogue.replace(context, inputs, merged)
        self.garbage.update(dict.fromkeys(segment.key for segment in inputs))

    def _delete_slice(self) -> int:
        """Delete a slice of a segment that is not live, and return its cost in rows. A wait costs nothing."""
        key = next(iter(self.garbage))
        end = layout.prefix_end(key)
        tables = layout.STREAMS, layout.FILTERS
        if not are_cached(self._engine, self, [(table, key, end) for table in tables], DELETED_AT_ONCE):
            return 0
        count = 0
        for table in tables:
            count += delete_index_range(self._engine, table, key, end, DELETED_AT_ONCE - count)
            if count == DELETED_AT_ONCE:
                return DELETION_COST
        del self.garbage[key]
        return count


def _due_for_merge(segments: Sequence[Segment]) -> Sequence[Segment]:
    """Return the newest segments, those of one level and below, if they should be merged.

    If they are too many for one merge, it takes the oldest of them.
    """
    segments = _after_last_full(segments)
    first = len(segments)
    for level in sorted({segment.level for segment in segments}):
        count_at_level = 0
        while first and segments[first - 1].level <= level:
            first -= 1
            count_at_level += segments[first].level == level
        if count_at_level >= MERGED_AT_ONCE:
            return _as_many_as_fit(segments[first:])
    return ()


def _as_many_as_fit(segments: Sequence[Segment]) -> Sequence[Segment]:
    """Return the first of some segments, as many as one merge may take."""
    row_counts = [*accumulate(segment.row_count for segment in segments[:INPUTS_MAX])]
    return segments[: bisect_right(row_counts, SEGMENT_ROWS_MAX)]


def _after_last_full(segments: Sequence[Segment]) -> Sequence[Segment]:
    return [*takewhile(lambda segment: not _is_full(segment), reversed(segments))][::-1]


def _is_full(segment: Segment) -> bool:
    return 2 * segment.row_count > SEGMENT_ROWS_MAX
