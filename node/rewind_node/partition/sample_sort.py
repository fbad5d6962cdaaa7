"""Sorting what is large a slice at a time: a sample says where to cut, names are dealt into buckets, each is sorted.

A checkpoint sorts up to a quarter of a million names, which at once would stall a turn for a tenth of a second.
Theory: Frazer and McKellar, "Samplesort: A Sampling Approach to Minimal Storage Tree Sorting", 1970.
"""

from bisect import bisect_right
from collections.abc import Collection, Iterator
from itertools import chain, islice

from rewind_cluster.fast import twinned

BUCKET_NAMES = 2048  # on average; sorting as many takes less than a millisecond
SAMPLES_A_BUCKET = 8  # so that few buckets are much larger than the average, whatever the names


class SampleSort:
    """Different names on their way into order. Those given must not change until all of them are taken."""

    def __init__(self, names: Collection[str]) -> None:
        self._rest = iter(names)
        step = max(1, BUCKET_NAMES // SAMPLES_A_BUCKET)
        self._bounds = sorted(islice(names, 0, None, step))[SAMPLES_A_BUCKET::SAMPLES_A_BUCKET]
        self._buckets: list[list[str]] = [[] for _ in range(len(self._bounds) + 1)]
        self.dealt = False

    def deal(self, count_max: int) -> int:
        """Deal up to so many names and return how many it were; fewer were the last, and `dealt` says so."""
        names = list(islice(self._rest, count_max))
        _deal(names, self._bounds, self._buckets)
        self.dealt = len(names) < count_max
        return len(names)

    def in_order(self) -> Iterator[str]:
        """Return the names in order, to be taken when all are dealt. Each bucket is sorted when its turn comes."""
        return chain.from_iterable(map(sorted, self._buckets))


@twinned()
def _deal(names: list[str], bounds: list[str], buckets: list[list[str]]) -> None:
    for name in names:
        buckets[bisect_right(bounds, name)].append(name)
