"""Commit latencies of nodes, from their Prometheus histograms."""

from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass
from http.client import HTTPException

from own_cluster import COMMIT_SECONDS
from prometheus_client.parser import text_string_to_metric_families

from rewind.bench.fleet import BenchError
from rewind_node.local.local_cluster import LocalNode, fetch


@dataclass(frozen=True, slots=True)
class CommitTimes:
    """A cumulative histogram: the number of commits at or below each bound, in seconds."""

    within: Counter[float]

    def less(self, earlier: "CommitTimes") -> "CommitTimes":
        """Return the commits since an earlier sample."""
        return CommitTimes(Counter({bound: count - earlier.within[bound] for bound, count in self.within.items()}))

    @property
    def count(self) -> int:
        """The number of commits."""
        return max(self.within.values(), default=0)

    def quantile_ms(self, share: float) -> float:
        """Return a quantile, interpolated linearly between bucket bounds as Prometheus does."""
        wanted = share * self.count
        low_s, below = 0.0, 0
        for bound_s, count in sorted(self.within.items()):
            if count >= wanted and count > below:
                if bound_s == float("inf"):
                    break
                return 1000 * (low_s + (bound_s - low_s) * (wanted - below) / (count - below))
            low_s, below = bound_s, count
        return 1000 * low_s


def commit_times(nodes: Iterable[LocalNode]) -> CommitTimes:
    """Return the commits of nodes since each was started."""
    within: Counter[float] = Counter()
    for node in nodes:
        try:
            with fetch(node, "/metrics") as response:
                families = text_string_to_metric_families(response.read().decode())
        except (OSError, HTTPException) as error:
            raise BenchError(f"node {node.name} does not answer ({error}): {node.last_log_line()}") from error
        for family in families:
            for sample in family.samples:
                if sample.name == f"{COMMIT_SECONDS}_bucket":
                    within[float(sample.labels["le"])] += int(sample.value)
    return CommitTimes(within)
