"""The storage engine's interface: ordered tables of byte strings under one transaction that is always open.

All reads and writes go through the open transaction: a write is visible to the next read at once and durable when
`commit()` returns. A crash loses everything since the last commit and nothing before it, in all tables alike. So
derived data (an entry's index rows) can be written at any time, provided that the applied index that covers it is
written in the same transaction.

Keys are 1 to `KEY_BYTES_MAX` bytes, compared bytewise. A batch that was handed over belongs to the engine until the
next commit and must not be changed: the engine may have to repeat it. A table that is missing raises `DamagedError`.

There are two implementations, `lmdb_engine.LmdbEngine` and, for the simulator, `memory_engine.MemoryEngine`. One
contract suite checks both.
"""

from collections.abc import Iterable, Iterator, Sequence
from typing import Protocol

from rewind_node.storage.errors import AppendOrderError

KEY_BYTES_MAX = 511  # LMDB's limit as it is compiled by default

Pair = tuple[bytes, bytes]  # key and value


class TablesReader(Protocol):
    """The read side of `Tables`. `LmdbReader` implements only this."""

    def get(self, table: str, key: bytes) -> bytes | None:
        """Return the value of `key`, or None."""
        ...

    def floor(self, table: str, key: bytes) -> Pair | None:
        """Return the last pair whose key is not beyond `key`, or None."""
        ...

    def last(self, table: str) -> Pair | None:
        """Return the table's last pair, or None where it is empty."""
        ...

    def count(self, table: str) -> int:
        """Return how many pairs a table holds, as it keeps count of them."""
        ...

    def scan(self, table: str, start: bytes, stop: bytes, *, reverse: bool = False) -> Iterator[Pair]:
        """Yield the pairs with `start <= key < stop` in ascending or, reversed, in descending order.

        The caller finishes or drops the iterator before the next write or commit; going on with it is a bug.
        """
        ...

    def values(self, table: str, start: bytes, count: int) -> list[bytes]:
        """Return the values of the first `count` pairs from `start` on: less work for each than `scan`."""
        ...

    def run(self, table: str, after: bytes, count: int) -> list[Pair]:
        """Return up to `count` pairs that follow the existing key `after`; an empty `after` means the start.

        They come in stored order. That is key order, except that a corrupt key keeps its old position.
        """
        ...

    def around(self, table: str, key: bytes, count: int) -> list[Pair]:
        """Return up to `count` pairs on each side of the position where a search for `key` ends."""
        ...

    def tables(self) -> list[str]:
        """Return the tables' names, sorted."""
        ...

    def close(self) -> None:
        """Close the files. Uncommitted writes are lost."""
        ...


class Tables(TablesReader, Protocol):
    """Tables that can be written. Failures of the disk raise `StorageFailedError`: the process must end."""

    page_value_bytes: int  # the largest value that fits one page

    @property
    def dirty(self) -> bool:
        """Whether anything was written since the last commit."""
        ...

    def put(self, table: str, items: Sequence[Pair]) -> None:
        """Write pairs, replacing those whose keys are there already."""
        ...

    def append(self, table: str, items: Sequence[Pair]) -> None:
        """Write pairs beyond the table's last, ascending; otherwise raise `AppendOrderError` and write none."""
        ...

    def delete(self, table: str, keys: Iterable[bytes]) -> None:
        """Delete the keys that are there."""
        ...

    def delete_range(self, table: str, start: bytes, stop: bytes, count_max: int | None = None) -> int:
        """Delete the pairs with `start <= key < stop`, the first `count_max` of them, and return how many."""
        ...

    def delete_run(self, table: str, after: bytes, count: int) -> int:
        """Delete what `run` returns, whatever the keys say, and return how many pairs that were."""
        ...

    def replace_run(self, table: str, after: bytes, count: int, items: Sequence[Pair]) -> None:
        """Delete what `run` returns and write pairs, both or, where a damaged page forbids one, neither."""
        ...

    def create_table(self, name: str) -> None:
        """Create a table unless it is there."""
        ...

    def commit(self) -> None:
        """Make everything since the last commit durable, all or nothing. Costs nothing where nothing was written."""
        ...

    def commit_without_journal(self) -> None:
        """Commit to the database file itself, so that another version, which reads only that, sees the changes."""
        ...


def check_append(table: str, last_key: bytes, items: Sequence[Pair]) -> None:
    """Raise `AppendOrderError` unless the items' keys ascend from beyond `last_key`, empty for an empty table."""
    for key, _ in items:
        if key <= last_key:
            raise AppendOrderError(f"key {key.hex()} appended to {table} does not lie beyond {last_key.hex()}")
        last_key = key
