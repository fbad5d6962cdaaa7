"""The speed of this node's disk, compared with that of the other nodes.

A *sample* is the mean time of the commits between two periodic reports. Each sample counts once, however long it is, so
one hanging sync decides nothing. Without commits there is no sample, so an idle node does not count as fast.

Large commits take long on any disk. All replicas of a partition write the same entries, so a disk is slow only if each
partition that it has written to has a replica on a much faster one.
"""

from collections.abc import Collection, Iterable, Mapping

from rewind_cluster.raft.quorum import majority
from rewind_node.base.metrics import Histogram
from rewind_node.state.slow_score import OTHERS_MIN, SLOW_US, SlowScore

SLOW_FACTOR = 5  # equal disks differ by less, although a leader and its followers commit batches of different sizes
SAMPLE_AGE_MAX_US = 3_000_000  # an idle node's last sample expires long before it could fill another node's score
SLOW_DISK = "this node's disk is much slower than the others; ask another node"


class DiskSpeed(SlowScore):
    """Whether this node's commits take much longer than those of most nodes, and not because of its load."""

    def __init__(self) -> None:
        super().__init__()
        self.commit_us: int | None = None  # the last sample, unless it has expired
        self._sampled_us = 0
        self._commits = 0
        self._commit_s = 0.0
        self._log_ends: Mapping[int, int] = {}

    def written_partitions(self, log_ends: Mapping[int, int]) -> list[int]:
        """Return the partitions whose last index has changed since the previous call."""
        before, self._log_ends = self._log_ends, log_ends
        return [partition for partition, index in log_ends.items() if index != before.get(partition)]

    def sample(
        self, commit_seconds: Histogram, reported_us: Mapping[str, int], written: Iterable[Collection[str]], now_us: int
    ) -> None:
        """Take a sample. It is slow if a majority of the nodes that have one, this node included, is much faster.

        `reported_us` has the other nodes' samples by ID, and `written` the voters' nodes of each written partition.
        """
        commits = sum(commit_seconds.counts)
        if commits == self._commits:
            if now_us - self._sampled_us >= SAMPLE_AGE_MAX_US:
                self.commit_us = None
            return
        own_us = self.commit_us = round((commit_seconds.sum - self._commit_s) / (commits - self._commits) * 1e6)
        self._commits, self._commit_s, self._sampled_us = commits, commit_seconds.sum, now_us
        faster = {node for node, each in reported_us.items() if each * SLOW_FACTOR <= own_us}
        if own_us < SLOW_US:
            self.count(is_slow=False)
        elif len(reported_us) >= OTHERS_MIN:
            is_load = any(faster.isdisjoint(nodes) for nodes in written)
            self.count(is_slow=len(faster) >= majority(len(reported_us) + 1) and not is_load)
