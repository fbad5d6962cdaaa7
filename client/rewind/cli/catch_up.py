"""The progress of replicas that catch up while a command waits: how far they are, and how long they will take.

It compares the statuses that the wait has seen. So it covers a copy to a new node, a node that was down, and a rebuilt
index alike, with nodes of any version.
"""

import math
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass

from rewind.cli.cluster_operator import Status
from rewind_cluster.util.formatting import partition_list

LAG_ENTRIES_MIN = 1000  # A shorter lag may only mean that the nodes have reported at different times.
MINUTES_MAX = 180  # A longer time is shown in hours.


@dataclass(slots=True)
class _Lag:
    """The entries that a replica had yet to apply: when it was first seen, at the least, and now."""

    began_s: float
    first: int
    least: int
    last: int = 0
    commit: int = 0

    def seconds_left(self, now_s: float) -> float | None:
        gained = self.first - self.last
        return self.last * (now_s - self.began_s) / gained if gained > 0 else None


class CatchUps:
    """The replicas that are far behind. `gained_s` is the last time at which one came closer than ever, or 0."""

    def __init__(self) -> None:
        self.gained_s = 0.0
        self._observed_s = 0.0
        self._lags: dict[tuple[str, int], _Lag] = {}  # by node name and partition
        self._behind: list[tuple[str, int]] = []

    def observe(self, status: Status, now_s: float) -> None:
        """Record a status."""
        self._observed_s, self._behind = now_s, []
        for node, partition, applied, commit in _far_behind(status):
            entries = commit - applied
            lag = self._lags.setdefault((node, partition), _Lag(now_s, entries, entries))
            if entries < lag.least:
                lag.least, self.gained_s = entries, now_s
            lag.last, lag.commit = entries, commit
            self._behind.append((node, partition))

    def describe(self) -> list[str]:
        """Return a clause for each node that was far behind in the last status."""
        by_node: defaultdict[str, dict[int, _Lag]] = defaultdict(dict)
        for node, partition in self._behind:
            by_node[node][partition] = self._lags[node, partition]
        return [self._clause(node, lags) for node, lags in by_node.items()]

    def _clause(self, node: str, lags: dict[int, _Lag]) -> str:
        total, missing = sum(lag.commit for lag in lags.values()), sum(lag.last for lag in lags.values())
        text = f"{node} has {100 * (total - missing) // total} % of {partition_list(list(lags))}"
        times_s = [time_s for lag in lags.values() if (time_s := lag.seconds_left(self._observed_s)) is not None]
        if len(times_s) < len(lags):
            return f"{text}, and has not come closer during this wait"
        minutes = math.ceil(max(times_s) / 60)
        return (
            f"{text}, and needs about {f'{minutes} min' if minutes < MINUTES_MAX else f'{round(minutes / 60)} h'} more"
        )


def _far_behind(status: Status) -> Iterator[tuple[str, int, int, int]]:
    """Yield node name, partition, applied index and commit index of each replica that is catching up."""
    unready = {node["name"] for node in status["nodes"] if node["reasons"]}
    for row in status["partitions"]:
        for replica in row["replicas"]:
            applied, commit = replica["applied"], row["commit"]
            is_catching_up = not replica["in_sync"] or replica["node"] in unready
            is_serving = replica["role"] not in ("quarantined", "stopped")
            if is_catching_up and is_serving and None not in (applied, commit) and commit - applied >= LAG_ENTRIES_MIN:
                yield replica["node"], row["partition"], applied, commit
