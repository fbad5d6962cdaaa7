"""Sets of positions, kept as ranges that neither overlap nor touch."""

from bisect import bisect_left, bisect_right
from collections.abc import Iterable


class Intervals:
    """A set of positions. Its memory grows with the number of gaps, not of positions."""

    __slots__ = ("_firsts", "_lasts")

    def __init__(self, ranges: Iterable[tuple[int, int]] = ()) -> None:
        self._firsts: list[int] = []
        self._lasts: list[int] = []
        for first, last in ranges:
            self.add(first, last)

    def add(self, first: int, last: int) -> None:
        """Add the positions from `first` to `last`."""
        assert first <= last
        lasts = self._lasts
        if lasts and lasts[-1] + 1 == first:  # Most positions are added in order.
            lasts[-1] = last
            return
        low = bisect_left(self._lasts, first - 1)  # the first range that reaches as far as this one's beginning
        high = bisect_right(self._firsts, last + 1)  # the first range that begins after this one's end
        if low == high:
            self._firsts.insert(low, first)
            lasts.insert(low, last)
            return
        self._firsts[low:high] = [min(first, self._firsts[low])]
        lasts[low:high] = [max(last, lasts[high - 1])]

    @property
    def highest(self) -> int:
        """The highest position, or 0 if there is none."""
        return self._lasts[-1] if self._lasts else 0

    def __contains__(self, position: int) -> bool:
        index = bisect_left(self._lasts, position)
        return index < len(self._lasts) and self._firsts[index] <= position

    def __len__(self) -> int:
        """Return how many ranges there are."""
        return len(self._firsts)

    def take(self, count: int) -> list[tuple[int, int]]:
        """Remove and return the lowest ranges, `count` at most."""
        taken = list(zip(self._firsts[:count], self._lasts[:count], strict=True))
        del self._firsts[:count], self._lasts[:count]
        return taken
