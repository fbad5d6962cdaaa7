"""The times at which positions were acknowledged or delivered: the data of `rewind bench subscribe`.

The appending processes record acknowledgements, the subscribing process records deliveries, and their parent matches
the two by partition and position. The processes share one monotonic clock, so their times are comparable.
"""

import time
from array import array
from base64 import b64decode, b64encode
from collections import defaultdict
from collections.abc import Mapping

from rewind.bench.latencies import Latencies

POSITIONS_MAX = 20_000_000  # Each takes 16 bytes. A latency measurement that needs more is misconfigured.


class PositionTimes:
    """Positions and when each was seen, by partition."""

    def __init__(self) -> None:
        self._positions: dict[int, array[int]] = defaultdict(lambda: array("Q"))
        self._times_s: dict[int, array[float]] = defaultdict(lambda: array("d"))
        self.count = 0

    def add(self, partition: int, position: int) -> None:
        """Record that a position is seen now."""
        self.count += 1
        if self.count <= POSITIONS_MAX:
            self._positions[partition].append(position)
            self._times_s[partition].append(time.monotonic())

    def encoded(self) -> dict[str, list[str]]:
        """Return the positions and times in a form for JSON."""
        return {
            str(partition): [_text(positions), _text(self._times_s[partition])]
            for partition, positions in self._positions.items()
        }


def _text(values: array[int] | array[float]) -> str:
    return b64encode(values.tobytes()).decode("ascii")


def decoded(position_times: Mapping[str, list[str]]) -> dict[tuple[int, int], float]:
    """Return when each partition and position was seen."""
    found: dict[tuple[int, int], float] = {}
    for partition, (positions_text, times_text) in position_times.items():
        positions, times_s = array("Q", b64decode(positions_text)), array("d", b64decode(times_text))
        found.update(((int(partition), position), at_s) for position, at_s in zip(positions, times_s, strict=True))
    return found


def delays(
    acknowledged: Mapping[tuple[int, int], float], delivered: Mapping[tuple[int, int], float]
) -> tuple[Latencies, int, int]:
    """Return the delays from acknowledgement to delivery, and the numbers of early and of undelivered events.

    An event is early if it was delivered before its append was acknowledged. Its delay counts as zero.
    """
    latencies = Latencies()
    early = missing = 0
    for key, acknowledged_s in acknowledged.items():
        delivered_s = delivered.get(key)
        if delivered_s is None:
            missing += 1
            continue
        early += delivered_s < acknowledged_s
        latencies.add(max(0.0, delivered_s - acknowledged_s))
    return latencies, early, missing
