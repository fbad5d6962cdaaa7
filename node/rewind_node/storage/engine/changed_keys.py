"""The key ranges that LMDB's open transaction has changed. Elsewhere, the rows of its last commit are still current.

The native module reads those from the file; see `file_pages`. Appends to an otherwise unchanged table are not
recorded, because they lie beyond its last committed row, where that reader gives no answer. A range that is too wide
costs only time.
"""

from bisect import bisect_left, bisect_right


class ChangedKeys:
    """The changed ranges of each table. A range includes both its ends, and no two ranges overlap.

    For each table that has any, `tables` has two sorted lists: the ranges' lowest keys, and their highest keys. For
    example, the ranges a-c and m-p are `([a, m], [c, p])`. Adding b-n merges them into `([a], [p])`.
    """

    def __init__(self) -> None:
        self.tables: dict[str, tuple[list[bytes], list[bytes]]] = {}

    def add(self, table: str, low: bytes, high: bytes) -> None:
        """Record that keys from `low` to `high` may have changed, and merge the ranges that this one overlaps."""
        lows, highs = self.tables.setdefault(table, ([], []))
        merged = slice(bisect_left(highs, low), bisect_right(lows, high))
        lows[merged], highs[merged] = [min([low, *lows[merged]])], [max([high, *highs[merged]])]

    def overlap(self, table: str, low: bytes, high: bytes) -> bool:
        """Return whether any key from `low` to `high` may have been written or deleted."""
        lows, highs = self.tables.get(table, ((), ()))
        return bisect_left(highs, low) < bisect_right(lows, high)
