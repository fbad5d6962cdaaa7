"""The sizes of contexts in the partitions that a node leads, added up for its metrics.

Only about 2,048 sizes are looked up at once, so with hundreds of limits and dozens of partitions they can be a minute
old.
"""

from collections.abc import Sequence
from itertools import islice, repeat
from operator import add, sub

from rewind_node.partition.indexes.context_sizes import ContextSizes

REFRESHED_SIZES_MAX = (
    2048  # One call looks up about so many, because a thousand in each partition would stall the loop.
)


class LedSizes:
    """The running sums, and what each partition has contributed to them, the least recently refreshed first."""

    def __init__(self) -> None:
        self._contexts: Sequence[int] = ()
        self._sums = [0]
        self._parts: dict[ContextSizes, list[int]] = {}

    def sums(self, contexts: Sequence[int], led: Sequence[ContextSizes]) -> list[int]:
        """Return the bytes of each context, and last those of all others. Each of `led` counts, if only as it was."""
        if contexts != self._contexts:
            self._contexts, self._sums, self._parts = contexts, [0] * (len(contexts) + 1), {}
        oldest = islice(self._parts, -(-REFRESHED_SIZES_MAX // len(self._sums)))
        for sizes in {*oldest, *(self._parts.keys() - led)}:
            self._sums = [*map(sub, self._sums, self._parts.pop(sizes))]
        for sizes in led:
            if sizes not in self._parts:
                part = self._parts[sizes] = [*map(sizes.bytes.get, contexts, repeat(0))]
                part.append(sizes.total - sum(part))
                self._sums = [*map(add, self._sums, part)]
        return self._sums
