"""Latency histograms: recorded during a load, and merged over processes and runs.

Quantiles are never averaged: histograms are added up, and quantiles read from the sum. A histogram (Gil Tene's
HdrHistogram) keeps three significant digits, from a microsecond to ten minutes.
"""

from collections.abc import Iterable
from typing import Any

HIGHEST_US = 600_000_000  # Ten minutes, far beyond any realistic timeout.
FIGURES = 3  # significant digits
KEPT_BITS = 11  # Latencies are rounded to the histogram's precision, so that the counters fit into the CPU cache.
QUANTILES = {"p50": 50.0, "p90": 90.0, "p99": 99.0, "p99.9": 99.9, "max": 100.0}

Counts = list[tuple[int, int]]  # latencies in microseconds, each with its count


class Histogram:
    """A histogram of latencies."""

    def __init__(self) -> None:
        from hdrh.histogram import HdrHistogram  # noqa: PLC0415 - `--help` works without the extra

        self._histogram: Any = HdrHistogram(1, HIGHEST_US, FIGURES)

    @property
    def count(self) -> int:
        """The number of latencies."""
        return int(self._histogram.get_total_count())

    def record(self, us: int, count: int) -> None:
        """Record a latency `count` times, clamped to the histogram's range."""
        self._histogram.record_value(min(max(us, 1), HIGHEST_US), count)

    def quantile_ms(self, percent: float) -> float:
        """Return the latency at a percentile."""
        return float(self._histogram.get_value_at_percentile(percent)) / 1000

    def quantiles_ms(self) -> dict[str, float]:
        """Return the usual quantiles, or nothing if the histogram is empty."""
        return {name: self.quantile_ms(percent) for name, percent in QUANTILES.items()} if self.count else {}

    def encoded(self) -> str:
        """Return the histogram as text, in HdrHistogram's own format."""
        text: bytes = self._histogram.encode()
        return text.decode("ascii")

    def add_encoded(self, text: str) -> None:
        """Add a histogram that `encoded` has returned."""
        self._histogram.decode_and_add(text.encode("ascii"))

    def add(self, other: Histogram) -> None:
        """Add another histogram."""
        self._histogram.add(other._histogram)


class Latencies:
    """A fast latency counter for use during a load. Recording into a `Histogram` costs several times as much."""

    __slots__ = ("_counts",)

    def __init__(self, parts: Iterable[Counts] = ()) -> None:
        self._counts: dict[int, int] = {}
        for part in parts:
            for us, count in part:
                self._counts[us] = self._counts.get(us, 0) + count

    @property
    def count(self) -> int:
        """The number of latencies."""
        return sum(self._counts.values())

    def counts(self) -> Counts:
        """Return the counts, for JSON."""
        return list(self._counts.items())

    def p99_ms(self) -> float | None:
        """Return the 99th percentile, or None without any latency."""
        above = self.count // 100
        for us in sorted(self._counts, reverse=True):
            if (above := above - self._counts[us]) < 0:
                return us / 1000
        return None

    def add(self, seconds: float) -> None:
        """Count one latency."""
        us = int(seconds * 1e6)
        # This clears all but the highest `KEPT_BITS` bits, so that similar latencies share a counter.
        dropped = (us >> KEPT_BITS).bit_length()
        us = us >> dropped << dropped
        self._counts[us] = self._counts.get(us, 0) + 1

    def histogram(self) -> Histogram:
        """Return the counts as a histogram."""
        histogram = Histogram()
        for us, count in self._counts.items():
            histogram.record(us, count)
        return histogram


def merged(encoded: Iterable[str]) -> Histogram:
    """Return the sum of encoded histograms."""
    histogram = Histogram()
    for text in encoded:
        histogram.add_encoded(text)
    return histogram


def total(histograms: Iterable[Histogram]) -> Histogram:
    """Return the sum of histograms."""
    histogram = Histogram()
    for each in histograms:
        histogram.add(each)
    return histogram
