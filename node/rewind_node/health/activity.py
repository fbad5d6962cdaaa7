"""A node's load over the last minute, for dashboards that have no Prometheus behind them."""

from bisect import bisect_left
from collections import deque
from itertools import accumulate
from typing import NamedTuple

from rewind_cluster.peer_messages import ActivityReport
from rewind_node.admin.metrics import Metrics

STEP_US = 10_000_000
STEPS = 6


class _Sample(NamedTuple):
    at_us: int
    commit_counts: list[int]
    commit_s: float
    refusals: dict[str, int]
    cpu_s: float


class Activity:
    """Differences of the node's counters. `cpu_s` and `memory_bytes` are set by the process that runs the node."""

    def __init__(self, metrics: Metrics, now_us: int) -> None:
        self.cpu_s = 0.0
        self.memory_bytes = 0
        self._metrics = metrics
        self._samples = deque([self._sample(now_us)], maxlen=STEPS + 1)

    def advance(self, now_us: int) -> None:
        """Move the window on if a step is over."""
        if now_us - self._samples[-1].at_us >= STEP_US:
            self._samples.append(self._sample(now_us))

    def report(self, now_us: int) -> ActivityReport:
        """Return the load since the start of the window."""
        first, now = self._samples[0], self._sample(now_us)
        counts = list(accumulate(new - old for old, new in zip(first.commit_counts, now.commit_counts, strict=True)))
        bounds, commits = self._metrics.commit_seconds.bounds, counts[-1]
        p99_s = bounds[min(bisect_left(counts, commits * 0.99), len(bounds) - 1)]
        refusals = {reason: count - first.refusals.get(reason, 0) for reason, count in now.refusals.items()}
        return ActivityReport(
            commit_us=round((now.commit_s - first.commit_s) / commits * 1e6) if commits else None,
            commit_p99_us=round(p99_s * 1e6) if commits else None,
            refusals={reason: count for reason, count in refusals.items() if count},
            clients=self._metrics.clients_connected,
            cpu_permille=round((now.cpu_s - first.cpu_s) * 1e9 / max(now_us - first.at_us, 1_000_000)),
            memory_bytes=self.memory_bytes,
        )

    def _sample(self, now_us: int) -> _Sample:
        commits = self._metrics.commit_seconds
        return _Sample(now_us, list(commits.counts), commits.sum, dict(self._metrics.refusals), self.cpu_s)
