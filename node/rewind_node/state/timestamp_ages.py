"""The ages of timestamps, also of those that lie in the future because a clock was once ahead.

Timestamps never go back. After such a clock is corrected, they only count up until the wall clocks reach them, so
their time says nothing about their age. A node therefore notes when it has seen which timestamp, and a timestamp is at
least as old as the first note that covers it. The notes are not stored, so those ages start over with the process.
"""

from bisect import bisect_left

from rewind_cluster.clock import microseconds

NOTES_MAX = 512  # Older notes are thinned out. Even after a year, an age is then too low by less than a tenth.


class TimestampAges:
    """The timestamps that were ahead of the wall clock, each with the monotonic time at which it was the newest."""

    def __init__(self) -> None:
        self._notes: list[tuple[int, int]] = []

    def observe(self, latest: int, now_us: int, wall_us: int) -> None:
        """Take the newest timestamp that the node knows. Call it once a second."""
        notes = self._notes
        if microseconds(latest) <= wall_us or (notes and notes[-1][0] >= latest):
            return
        notes.append((latest, now_us))
        if len(notes) > NOTES_MAX:
            # Without that note, the timestamps that it covers look younger by the smallest share of their age.
            del notes[min(range(1, NOTES_MAX), key=lambda at: self._cost_of_dropping(at, now_us))]

    def _cost_of_dropping(self, place: int, now_us: int) -> float:
        earliest_us, next_us = self._notes[place - 1][1], self._notes[place + 1][1]
        return (next_us - earliest_us) / (now_us - earliest_us + 1)

    def age_us(self, timestamp: int, now_us: int, wall_us: int) -> int:
        """Return a timestamp's age, which may be too low, but is never too high."""
        place = bisect_left(self._notes, (timestamp, 0))
        noted_us = now_us - self._notes[place][1] if place < len(self._notes) else 0
        return max(noted_us, wall_us - microseconds(timestamp))
