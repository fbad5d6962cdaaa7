"""Figures over time and by partition, as a client process records them and its parent adds them up."""

import threading
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from itertools import count
from typing import Any, NamedTuple

from rewind.bench.latencies import Counts, Latencies

INTERVAL_S = 2.0


class Interval(NamedTuple):
    """The operations that have ended between two times of the machine's monotonic clock."""

    began_s: float
    ended_s: float
    latencies: Counts
    failures: int


class Point(NamedTuple):
    """The figures of one interval. `seconds` is its end, counted from the start of the first run."""

    run: int
    seconds: float
    rate: float
    p99_ms: float | None
    failures: int

    def __str__(self) -> str:
        latency = "no answer" if self.p99_ms is None else f"p99 {self.p99_ms:,.1f} ms"
        return f"{self.seconds:6.1f} s: {self.rate:,.0f} a second, {latency}, {self.failures:,} failed"


class Recorder:
    """A client process's counts. `partition_of` gives the partition of an operation's result."""

    def __init__(self, partition_of: Callable[[Any], int]) -> None:
        self.by_partition: dict[int, Latencies] = defaultdict(Latencies)
        self._partition_of = partition_of
        self._lock = threading.Lock()
        self._latencies = Latencies()
        self._failures = 0

    def succeeded(self, result: object, seconds: float) -> None:
        """Count an operation and its latency."""
        self.by_partition[self._partition_of(result)].add(seconds)
        with self._lock:
            self._latencies.add(seconds)

    def failed(self) -> None:
        """Count a failure."""
        with self._lock:
            self._failures += 1

    @contextmanager
    def reporting(self, begin_s: float, send: Callable[[Interval], None]) -> Iterator[None]:
        """Send each interval, and a last one at the end. A thread does that, so that a blocked call shows as well."""
        stop = threading.Event()

        def report() -> None:
            began_s = begin_s
            for number in count(1):
                is_last = stop.wait(begin_s + number * INTERVAL_S - time.monotonic())
                with self._lock:
                    ended_s, latencies, failures = time.monotonic(), self._latencies, self._failures
                    self._latencies, self._failures = Latencies(), 0
                send(Interval(began_s, ended_s, latencies.counts(), failures))
                began_s = ended_s
                if is_last:
                    return

        thread = threading.Thread(target=report, name="intervals", daemon=True)
        thread.start()
        try:
            yield
        finally:
            stop.set()
            thread.join()


class Timeline:
    """The points of all runs so far. `say` gets a line for each."""

    def __init__(self, say: Callable[[str], None]) -> None:
        self.points: list[Point] = []
        self.run = 0
        self._say = say
        self._origin_s: float | None = None

    def add(self, intervals: Sequence[Interval]) -> None:
        """Add the same interval of each process. The moment in which a run's last answers come has no useful rate."""
        began_s, ended_s = min(each.began_s for each in intervals), max(each.ended_s for each in intervals)
        if self._origin_s is None:
            self._origin_s = began_s
        failures, is_first = sum(each.failures for each in intervals), not self.points or self.points[-1].run < self.run
        if is_first or failures or ended_s - began_s >= INTERVAL_S / 4:
            latencies = Latencies(each.latencies for each in intervals)
            rate = latencies.count / max(each.ended_s - each.began_s for each in intervals)
            self.points.append(Point(self.run, ended_s - self._origin_s, rate, latencies.p99_ms(), failures))
            self._say(str(self.points[-1]))
