"""Context sizes: the size in bytes of each context's entries in one replica's log, before any compression.

The count is an index, which is stored with each checkpoint and rebuilt with the others. A stored row has the size of
its context's entries up to the checkpoint, as they are now. Compaction rewrites only such entries, and corrects the
rows in the same commit. Nothing is stored before data format 9, because an older version would leave it outdated.

Entries that an older version has applied are *uncounted* at first, and are counted in the background. So are all
entries if the count proves wrong. The row of context 0 has the checkpoint's index, the sum of the other rows, and the
range of the uncounted entries.

The count proves wrong if a row is missing, a count would become negative, or a crash has interrupted a repair that
fetched compacted entries. Counting is throttled. Until it ends, a size is too low and shown as incomplete.
"""

from collections import defaultdict
from collections.abc import Iterable, Mapping
from functools import partial
from struct import Struct
from struct import error as StructError  # noqa: N812 - its own name says nothing

from rewind_cluster.entry import Entry
from rewind_cluster.errors import DamagedError
from rewind_node.storage.base import layout
from rewind_node.storage.base.damaged_keys import scan_verified
from rewind_node.storage.base.formats import CONTEXT_USAGE_FORMAT
from rewind_node.storage.log.store import NodeStore

SLICE_ENTRIES, SLICE_BYTES = 256, 256 * 1024  # Verifying this much takes about a millisecond.
_SUMMARY = Struct(">QQQQ")


class ContextSizes:
    """One replica's count. Applying an entry adds its size to `added`, which is collected on demand."""

    def __init__(self, partition: int, store: NodeStore, applied: int) -> None:
        self.added: defaultdict[int, int] = defaultdict(int)
        self._bytes: defaultdict[int, int] = defaultdict(int)
        self._recent: defaultdict[int, int] = defaultdict(int)  # the part of `bytes` since the last checkpoint began
        self.uncounted = range(0)
        self._frozen: Mapping[int, int] = {}  # the part that the checkpoint in progress adds
        self._checkpointed = applied
        self._total = 0  # the sum of the sizes at the checkpoint
        self._changed: set[int] = set()  # the contexts whose rows are outdated
        self._partition = partition
        self._store = store
        self._load()

    @property
    def is_complete(self) -> bool:
        """Whether all applied entries are counted."""
        return not self.uncounted

    @property
    def total(self) -> int:
        """The sum of `bytes`, without a pass over all contexts."""
        self._collect()
        return self._total + sum(self._frozen.values()) + sum(self._recent.values())

    @property
    def bytes(self) -> Mapping[int, int]:
        """The size of each context that has entries."""
        self._collect()
        return self._bytes

    def _collect(self) -> None:
        self.added.pop(0, None)  # These entries belong to no context.
        for context, size in self.added.items():
            self._bytes[context] += size
            self._recent[context] += size
        self.added.clear()

    def _load(self) -> None:
        index = first = stop = 0
        for key, value in scan_verified(self._store.engine, layout.SIZES, self._partition):
            payload = layout.unseal(layout.SIZES, key, value)
            try:
                if context := layout.CONTEXT_KEY.unpack(key)[1]:
                    (self._bytes[context],) = layout.U64.unpack(payload)
                else:
                    index, self._total, first, stop = _SUMMARY.unpack(payload)
            except StructError:
                raise DamagedError(f"the row {key.hex()} of table {layout.SIZES} has a wrong length") from None
        self.uncounted = range(first, stop)
        if index != self._checkpointed or self._total != sum(self._bytes.values()):
            self._start_over()

    def _start_over(self) -> None:
        for context in self._bytes:
            self._bytes[context] -= self._at_checkpoint(context)
        self._changed.update(self._bytes)
        self._total, self.uncounted = 0, range(1, self._checkpointed + 1)

    def _at_checkpoint(self, context: int) -> int:
        return self._bytes[context] - self._recent.get(context, 0) - self._frozen.get(context, 0)

    def freeze(self) -> None:
        """Begin a checkpoint."""
        self._collect()
        self._frozen, self._recent = self._recent, defaultdict(int)

    def finish_checkpoint(self, index: int) -> None:
        """Put the rows of the checkpoint at `index` into the store."""
        self._changed.update(self._frozen)
        self._total += sum(self._frozen.values())
        self._frozen, self._checkpointed = {}, index
        self._write()

    def rewritten(self, before: Iterable[Entry], after: Iterable[Entry]) -> None:
        """Record that compaction has replaced entries."""
        self._add(before, -1)
        self._add(after, 1)
        if any(self._at_checkpoint(context) < 0 for context in self._changed):
            self._start_over()
        self._write()

    def count_slice(self) -> None:
        """Verify and count the next uncounted entries, as far as they are cached. Raises `DamagedError`."""
        indexes, entries = self.uncounted[:SLICE_ENTRIES], []
        index = indexes[0]
        for data in self._store.ready_entries(self._partition, index, indexes[-1], SLICE_BYTES):
            entries.append(entry := Entry.decode(data))
            if not entry.first_index <= index <= entry.index:
                raise DamagedError(f"entry {entry.index} of partition {self._partition} is stored in another's place")
            index = entry.index + 1
        if entries:
            self.uncounted = range(index, self.uncounted.stop)
            self._add(entries, 1)
            self._write()

    def _add(self, entries: Iterable[Entry], sign: int) -> None:
        for entry in entries:
            if entry.context and entry.index not in self.uncounted:
                self._bytes[entry.context] += sign * len(entry.data)
                self._total += sign * len(entry.data)
                self._changed.add(entry.context)

    def _write(self) -> None:
        if self._store.format < CONTEXT_USAGE_FORMAT:
            return
        summary = _SUMMARY.pack(self._checkpointed, self._total, self.uncounted.start, self.uncounted.stop)
        key_of = partial(layout.CONTEXT_KEY.pack, self._partition)
        rows, empty = [(key_of(0), summary)], []
        for context in sorted(self._changed):
            if size := self._at_checkpoint(context):
                rows.append((key_of(context), layout.U64.pack(size)))
            else:
                empty.append(key_of(context))
            if not self._bytes[context]:
                del self._bytes[context]
        self._changed.clear()
        self._store.engine.put(layout.SIZES, [(key, layout.seal(key, payload)) for key, payload in rows])
        if empty:
            self._store.engine.delete(layout.SIZES, empty)
