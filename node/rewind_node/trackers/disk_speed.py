"""The speed of this node's disk, compared with that of the other nodes.

A *sample* is the mean time of the commits between two periodic reports. Each sample counts once, however long it is, so
one hanging sync decides nothing. Without commits there is no sample, so an idle node does not count as fast.
"""

from collections.abc import Iterable

from rewind_cluster.raft.quorum import majority
from rewind_node.base.metrics import Histogram

SLOW_US = 50_000  # a shorter commit is never slow: a sound disk takes nearly this long for a few megabytes
SLOW_FACTOR = 5  # equal disks differ by less, although a leader and its followers commit batches of different sizes
SCORE_MAX = 8  # in samples; if all disks slow down at once, the others' reports show it well before
SAMPLE_AGE_MAX_US = 3_000_000  # an idle node's last sample expires long before it could fill another node's score
OTHERS_MIN = 2  # with fewer other nodes at work, appends wait for this disk whoever leads
SLOW_DISK = "this node's disk is much slower than the others; ask another node"


class DiskSpeed:
    """A score that a slow sample raises and a good one lowers. `is_slow` holds from `SCORE_MAX` until it is 0 again."""

    def __init__(self) -> None:
        self.is_slow = False
        self.commit_us: int | None = None  # the last sample, unless it has expired
        self._score = 0
        self._sampled_us = 0
        self._commits = 0
        self._commit_s = 0.0

    def sample(self, commit_seconds: Histogram, reported_us: Iterable[int | None], now_us: int) -> None:
        """Take a sample. It is slow if a majority of the nodes that have one, this node included, is much faster."""
        commits = sum(commit_seconds.counts)
        if commits == self._commits:
            if now_us - self._sampled_us >= SAMPLE_AGE_MAX_US:
                self.commit_us = None
            return
        own_us = self.commit_us = round((commit_seconds.sum - self._commit_s) / (commits - self._commits) * 1e6)
        self._commits, self._commit_s, self._sampled_us = commits, commit_seconds.sum, now_us
        are_faster = [each * SLOW_FACTOR <= own_us for each in reported_us if each is not None]
        if own_us >= SLOW_US and sum(are_faster) >= majority(len(are_faster) + 1):
            self._score = min(self._score + 1, SCORE_MAX)
        elif own_us < SLOW_US or len(are_faster) >= OTHERS_MIN:
            self._score = max(self._score - 1, 0)
        self.is_slow = self._score > 0 if self.is_slow else self._score == SCORE_MAX
