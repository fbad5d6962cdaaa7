"""Write pauses of a partition around given moments, from the acknowledgement times of a steady load."""

from bisect import bisect_left, bisect_right
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from itertools import pairwise

from maintenance.steady_load import IN_FLIGHT, PROCESSES, SLICE_S, Slice, SteadyLoad
from rewind.bench.plan import ENDLESS
from rewind.bench.position_times import decoded
from rewind.bench.tasks import AppendTask, EventSpec, Pace

NEAR_S = 0.05  # A group's changes are a tenth of a second apart, so these windows do not overlap.

Moment = tuple[int, float]  # a partition, and when by the monotonic clock


class TimedLoad(SteadyLoad):
    """A steady load that also records when each append was acknowledged."""

    def _give(self, number: int) -> None:
        events = EventSpec(f"{self._tag}-{number}", self._event_bytes, 1, "none", 1)
        pace = Pace(self._begins_s(number), SLICE_S, ENDLESS, IN_FLIGHT, self._rate)
        self._fleet.processes[number % PROCESSES].give(AppendTask(pace, events, position_times=True))


def acknowledged(slices: Iterable[Slice]) -> dict[int, list[float]]:
    """Return when appends were acknowledged, by partition and in order."""
    times_s: dict[int, list[float]] = defaultdict(list)
    for each in slices:
        for (partition, _), at_s in decoded(each.outcome.position_times).items():
            times_s[partition].append(at_s)
    return {partition: sorted(each) for partition, each in times_s.items()}


def pauses_ms(times_s: Mapping[int, Sequence[float]], moments: Iterable[Moment]) -> list[float]:
    """Return the longest pause around each moment; moments of partitions without appends are left out."""
    found = []
    for partition, at_s in moments:
        times = times_s.get(partition, ())
        near = times[max(0, bisect_left(times, at_s - NEAR_S) - 1) : bisect_right(times, at_s + NEAR_S) + 1]
        found += [1000 * max(later - earlier for earlier, later in pairwise(near))] if len(near) > 1 else []
    return found
