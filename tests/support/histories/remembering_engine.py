"""A memory engine that keeps deleted log entries until it is defragmented, as a database file does."""

from collections.abc import Iterable, Iterator, Sequence

from rewind_node.storage.base.errors import NoRoomError
from rewind_node.storage.base.layout import LOG_PREFIX, PIECES
from rewind_node.storage.base.tables import Pair, TableRange
from rewind_node.storage.engine.memory_engine import MemoryDefragmentation, MemoryEngine


def _holds_entries(table: str) -> bool:
    return table == PIECES or table.startswith(LOG_PREFIX)


class RememberingEngine(MemoryEngine):
    """`written` has every part of an entry that the storage has held since the last defragmentation began."""

    def __init__(self) -> None:
        super().__init__()
        self.written: list[bytes] = []
        self.has_room_to_defragment = True
        self.defragmentations = 0

    def put(self, table: str, items: Sequence[Pair]) -> None:
        """Write pairs, and remember the entries among them."""
        super().put(table, items)
        if _holds_entries(table):
            self.written += [value for _, value in items]

    def live_entries(self) -> Iterator[bytes]:
        """Yield the parts of the entries that are stored now."""
        return self._values(filter(_holds_entries, self._tables))

    def _values(self, tables: Iterable[str]) -> Iterator[bytes]:
        decode = self.compression.decode
        return (decode(name, value) for name in tables for value in self._tables[name].values.values())

    def all_bytes(self) -> bytes:
        """Return all that a search of the files could find: the values of all tables, and earlier log entries."""
        return b"\n".join([*self.written, *self._values(self._tables)])

    def defragment(self, omitted: Sequence[TableRange] = ()) -> MemoryDefragmentation:
        """Begin a defragmentation."""
        if not self.has_room_to_defragment:
            raise NoRoomError("the simulated disk has no room for a second copy")
        return _Defragmentation(self, omitted)


class _Defragmentation(MemoryDefragmentation):
    def __init__(self, engine: RememberingEngine, omitted: Sequence[TableRange]) -> None:
        super().__init__(engine, omitted)
        self._remembering = engine
        left_out = {value for each in omitted for _, value in engine.scan(*each)}
        self._copied = [value for value in engine.live_entries() if value not in left_out]
        self._written_before = len(engine.written)

    def switch(self, table: str, items: Sequence[Pair]) -> None:
        try:
            super().switch(table, items)
        finally:
            # A commit that fails may be durable. One rename both publishes `items` and drops the old file.
            if all(self._remembering.get(table, key) == value for key, value in items):
                self._remembering.written[: self._written_before] = self._copied
                self._remembering.defragmentations += 1
