"""The cluster's events per second over the last hour, computed in the HTTP process from the nodes' reported counts.

The events between two reports of a node are spread evenly over that interval, so a late report causes neither a dip
nor a peak.
"""

from collections.abc import Mapping, Sequence

STEP_S = 5
STEP_US = STEP_S * 1_000_000
STEPS = 3600 // STEP_S
REPORT_DELAY_US = 1_500_000  # A step is shown only after this delay, when all nodes have had time to report on it.


class Throughput:
    """Event counts in steps of `STEP_S`. Times are those of the node's monotonic clock."""

    def __init__(self) -> None:
        self._counts: dict[str, Sequence[int]] = {}  # The last (event count, time) that each node has reported.
        self._events: dict[int, float] = {}  # Events by step number.
        self._first_step: int | None = None  # The first step that was observed from its beginning.
        self._now_us = 0

    def take(self, counts: Mapping[str, Sequence[int]]) -> None:
        """Record how many events each node has committed as a leader since its start, and when it reported that."""
        for node, (count, at_us) in counts.items():
            self._now_us = max(self._now_us, at_us)
            before, before_us = self._counts.get(node, (count, at_us))
            if at_us > before_us:
                # A lower count means that the node has restarted.
                self._spread(count - before if count >= before else count, before_us, at_us)
        if self._first_step is None and counts:
            self._first_step = self._now_us // STEP_US + 1
        oldest = self._end - STEPS
        self._counts = {node: last for node, last in {**self._counts, **counts}.items() if last[1] >= oldest * STEP_US}
        self._events = {step: events for step, events in self._events.items() if step >= oldest}

    def rates(self) -> list[float]:
        """Return the events per second of each step, the newest last."""
        first = self._end if self._first_step is None else max(self._first_step, self._end - STEPS)
        return [round(self._events.get(step, 0) / STEP_S, 1) for step in range(first, self._end)]

    @property
    def _end(self) -> int:
        """The number of the first step that is too recent to be shown."""
        return (self._now_us - REPORT_DELAY_US) // STEP_US

    def _spread(self, events: int, from_us: int, to_us: int) -> None:
        for step in range(max(from_us // STEP_US, self._end - STEPS), to_us // STEP_US + 1):
            within_us = min(to_us, (step + 1) * STEP_US) - max(from_us, step * STEP_US)
            self._events[step] = self._events.get(step, 0) + events * within_us / (to_us - from_us)
