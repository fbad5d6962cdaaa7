"""The stored bytes of the contexts that have a limit on them, summed over all partitions.

Only a partition's leader is believed, because a follower that compacts slowly must not keep a context full. Its last
report counts until one of the same or a higher term replaces it, so neither a failover nor the removal of a node
changes a sum. A new report changes the sums only by its difference from the last.
"""

from collections import defaultdict

from rewind_cluster.protocol.peer_messages import SizesReport


class StoredBytes:
    """The newest report of each partition, and their sums, which change only with a report."""

    def __init__(self) -> None:
        self._reports: dict[int, SizesReport] = {}
        self._sums: defaultdict[int, int] = defaultdict(int)

    def of(self, context: int) -> int:
        """Return the bytes of a context."""
        return self._sums.get(context, 0)

    def record(self, report: SizesReport) -> bool:
        """Record a leader's report, and return whether it has changed a size."""
        known = self._reports.get(report.partition)
        if known is not None and report.term < known.term:
            return False
        self._reports[report.partition] = report
        before, sums = known.sizes if known else {}, self._sums
        if report.sizes == before:
            return False
        for context, size in report.sizes.items():
            sums[context] += size - before.get(context, 0)
        for context in before.keys() - report.sizes.keys():
            sums[context] -= before[context]
            if not sums[context]:
                del sums[context]
        return True

    def clear(self) -> None:
        """Forget all reports, because leaders send none while no context has a limit."""
        self._reports.clear()
        self._sums.clear()
