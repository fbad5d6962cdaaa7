"""Repacking: moving a log's rows together after compaction has changed some of them.

Compaction overwrites only the entries that it changes. One that shrinks then leaves a hole in its page, and one that
grows may split the page. This module measures that *waste*, and has the engine rewrite a range of rows into full pages
once that is worth the copy. Repacking changes no row, so it may be left out or interrupted at any point.

A range that wastes at least four pages is repacked if that is an eighth of it, if splits have added four pages, or if
less than five disk reserves are free. The engine reads it back, and undoes everything if a corrupt key has misdirected
a write.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from rewind_cluster.entry import Entry
from rewind_node.storage.base.layout import PIECES, U64, log_table
from rewind_node.storage.base.tables import TableRange
from rewind_node.storage.log.log_pieces import KEY, PIECE_BYTES
from rewind_node.storage.log.store import NodeStore

RANGE_BYTES = 2 << 20  # Changes within about so much of a table are judged together, while their pages are in memory.
WASTE_PAGES_MIN = 4  # Repacking itself leaves about three pages partly empty, at the ends of its range.
WASTE_SHARE = 8  # While the disk has room, holes are left alone unless they are an eighth of their range.


@dataclass(slots=True)
class _Changes:
    """The changes of one table among the entries `first` to `last`."""

    first: int
    last: int
    index_count: int = 0  # The rewrites have spanned so many indexes,
    stored_bytes: int = 0  # whose rows had this size.
    added_bytes: int = 0  # The table's leaf pages have grown by this much,
    freed_bytes: int = 0  # although the rows take this much less of them.

    def range_bytes(self, last: int) -> int:
        """Estimate the size of the rows from `first` to `last`, by those that were rewritten."""
        return self.stored_bytes * (last + 1 - self.first) // self.index_count


class _Table(NamedTuple):
    name: str
    key_of: Callable[[int], bytes]  # It returns the first key of the entry at an index.

    def range_of(self, first: int, last: int) -> TableRange:
        return self.name, self.key_of(first), self.key_of(last + 1)


class RepackingPlanner:
    """The rewrites of one log, and the ranges of rows that should be repacked after them."""

    def __init__(self, store: NodeStore, partition: int) -> None:
        self._store = store
        self._partition = partition
        self._log = _Table(log_table(partition), U64.pack)
        self._pieces = _Table(PIECES, lambda index: KEY.pack(partition, index, 0))
        self._open: dict[_Table, _Changes] = {}
        self._due: list[TableRange] = []

    def rewrite(self, before: Sequence[Entry], after: Sequence[Entry]) -> None:
        """Replace some nearby entries in the store, and record what that wastes."""
        engine, first, last = self._store.engine, after[0].first_index, after[-1].index
        has_pieces = any(len(entry.data) > PIECE_BYTES for entry in (*before, *after))
        tables = (self._log, self._pieces) if has_pieces else (self._log,)
        uses = [engine.page_use(*table.range_of(first, last)) for table in tables]
        self._store.rewrite_entries(self._partition, after, has_pieces=has_pieces)
        for table, old in zip(tables, uses, strict=True):
            new, changes = engine.page_use(*table.range_of(first, last)), self._changes_at(table, first, last)
            changes.last = max(changes.last, last)
            changes.index_count += last + 1 - first
            changes.stored_bytes += old.stored_bytes
            changes.added_bytes += new.table_leaf_bytes - old.table_leaf_bytes
            changes.freed_bytes += old.leaf_bytes - new.leaf_bytes

    def take_due(self, *, is_finished: bool = False) -> Iterator[TableRange]:
        """Yield the ranges to repack now. Until the rewrites are finished, the latest wait for their neighbours."""
        for table in list(self._open) if is_finished else ():
            self._close(table)
        while self._due:
            yield self._due.pop()

    def _changes_at(self, table: _Table, first: int, last: int) -> _Changes:
        changes = self._open.get(table)
        if changes is not None and (last < changes.last or changes.range_bytes(last) > RANGE_BYTES):
            self._close(table)
        return self._open.setdefault(table, _Changes(first, last))

    def _close(self, table: _Table) -> None:
        changes, waste_min = self._open.pop(table), WASTE_PAGES_MIN * self._store.engine.page_value_bytes
        waste = changes.added_bytes + changes.freed_bytes
        is_urgent = changes.added_bytes >= waste_min or self._store.space.is_low
        if waste >= waste_min and (is_urgent or WASTE_SHARE * waste >= changes.range_bytes(changes.last)):
            self._due.append(table.range_of(changes.first, changes.last))
