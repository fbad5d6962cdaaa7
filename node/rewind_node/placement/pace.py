"""How fast replicas are copied, by what leaders tell once a second of how much is there: for the time that is left."""

from collections.abc import Mapping
from typing import NamedTuple

SMOOTHING = 4  # looks that count: reports and looks do not fall together


class Copy(NamedTuple):
    """How much of a log is there, and how many bytes the whole has."""

    percent: int
    size: int


class _Seen(NamedTuple):
    percent: int
    at_us: int


class Pace:
    """Bytes a second of a copy, as the last ones went; 0 before the first."""

    def __init__(self) -> None:
        self.bytes_per_s = 0
        self._seen: dict[tuple[int, str], _Seen] = {}  # by partition and node, when more of it was last there

    def look(self, copied: Mapping[tuple[int, str], Copy], now_us: int) -> None:
        """Take in how far each copy is that is under way. That its log grows is no progress."""
        seen = {}
        for copy, (percent, size) in copied.items():
            before = self._seen.get(copy, _Seen(percent, now_us))
            if percent > before.percent:
                pace = (percent - before.percent) * size * 1_000_000 // (100 * (now_us - before.at_us))
                self.bytes_per_s += (pace - self.bytes_per_s) // SMOOTHING if self.bytes_per_s else pace
            seen[copy] = _Seen(percent, now_us) if percent != before.percent else before
        self._seen = seen
