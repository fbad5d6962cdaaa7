"""Sample sort, with which a checkpoint sorts its streams' names over many turns of the node's loop.

A checkpoint sorts up to a quarter of a million names, which at once would stall a turn for a tenth of a second.
Theory: Frazer and McKellar, "Samplesort: A Sampling Approach to Minimal Storage Tree Sorting", 1970.
"""

from bisect import bisect_right
from collections.abc import Collection, Iterator
from itertools import chain, islice

BUCKET_NAMES = 2048  # the average size of a bucket; sorting one takes less than a millisecond
SAMPLES_PER_BUCKET = 8  # enough that few buckets are much larger than the average, whatever the names


class SampleSort:
    """An incremental sort of distinct names. The collection must not change until all names have been consumed.

    A sample determines the bucket boundaries, the names are distributed to the buckets, and each bucket is sorted.
    Call `distribute` until `distributed` is set, and then consume `in_order`. For example, with the boundaries "g" and
    "p" there are three buckets: the names below "g", those from "g" to below "p", and the rest.
    """

    def __init__(self, names: Collection[str]) -> None:
        self._rest = iter(names)
        step = max(1, BUCKET_NAMES // SAMPLES_PER_BUCKET)
        self._bounds = sorted(islice(names, 0, None, step))[SAMPLES_PER_BUCKET::SAMPLES_PER_BUCKET]
        self._buckets: list[list[str]] = [[] for _ in range(len(self._bounds) + 1)]
        self.distributed = False

    def distribute(self, count_max: int) -> int:
        """Distribute up to `count_max` names and return how many. Fewer than that sets `distributed`."""
        names = list(islice(self._rest, count_max))
        for name in names:
            self._buckets[bisect_right(self._bounds, name)].append(name)
        self.distributed = len(names) < count_max
        return len(names)

    def in_order(self) -> Iterator[str]:
        """Return the names in order; consume them only once `distributed` is set. Each bucket is sorted lazily."""
        return chain.from_iterable(map(sorted, self._buckets))
