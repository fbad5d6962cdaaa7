"""The key ranges that LMDB's open transaction has changed. Elsewhere, the rows of its last commit are still current.

The native module reads those from the file; see `file_pages`. Appends to an otherwise unchanged table are not
recorded, because they lie beyond its last committed row, where that reader gives no answer. A range that is too wide
costs only time.
"""

from bisect import bisect_left, bisect_right
from typing import Any

from rewind_node.storage.base.tables import TABLE_END


class ChangedKeys:
    """The changed ranges. For each table that has any, `tables` has their lowest and their highest keys, sorted."""

    def __init__(self) -> None:
        self.tables: dict[str, tuple[list[bytes], list[bytes]]] = {}

    def add(self, name: str, table: str, *arguments: Any) -> None:
        """Record a change of `LmdbWriter`."""
        low, high = b"", TABLE_END
        if name == "put":
            low, high = min(arguments[0])[0], max(arguments[0])[0]
        elif name == "delete_range":
            low, high = arguments[:2]
        lows, highs = self.tables.setdefault(table, ([], []))
        merged = slice(bisect_left(highs, low), bisect_right(lows, high))
        lows[merged], highs[merged] = [min([low, *lows[merged]])], [max([high, *highs[merged]])]

    def overlap(self, table: str, low: bytes, high: bytes) -> bool:
        """Return whether any key from `low` to `high` may have been written or deleted."""
        lows, highs = self.tables.get(table, ((), ()))
        return bisect_left(highs, low) < bisect_right(lows, high)
