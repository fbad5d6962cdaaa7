"""Busy streams: reactors and bulk jobs pause on a stream that they write without a break, so that others get to it.

The winner of a race goes on from its cache, while the loser must read and decide again. So a writer that never stops
wins every race, and cannot even see that others lose.

The pauses follow the wall clock, so that the busy writers of all processes pause together. They take a seventh of the
time. The long one comes within the default timeout, and has room for a command that takes up to half as long.
"""

import time

from rewind.app.base.runtimes import now_s

WORK_S = 1.25  # the time between two pauses
PAUSES_S = 0.12, 0.12, 0.12, 0.44
CYCLE_S = WORK_S * len(PAUSES_S) + sum(PAUSES_S)
BUSY_S = 0.5  # A stream is busy once it has been written for this long, without a gap as long as a pause.
STREAMS_MAX = 4096  # A job that writes more streams within `BUSY_S` leaves gaps on each.


class BusyStreams:
    """The streams that the reactors and bulk jobs of one `Commands` have written lately. Any thread may use it."""

    def __init__(self) -> None:
        self._times: dict[
            str, tuple[float, float]
        ] = {}  # when the writes began, and when the last write or pause ended

    def pause_s(self, stream: str) -> float:
        """Return how long to leave a stream alone before the next command, usually 0."""
        time_s = now_s()
        since_s, last_s = self._times.get(stream, (time_s, time_s))
        since_s = time_s if time_s - last_s >= min(PAUSES_S) else since_s
        pause_s = _left_of_pause_s(time.time()) if time_s - since_s >= BUSY_S else 0
        if len(self._times) >= STREAMS_MAX:
            self._times = {}
        self._times[stream] = since_s, time_s + pause_s
        return pause_s

    def was_written(self, stream: str) -> None:
        """Record the end of a command that has not paused."""
        if times := self._times.get(stream):
            self._times[stream] = times[0], now_s()


def _left_of_pause_s(time_s: float) -> float:
    left_s = -(time_s % CYCLE_S)
    for pause_s in PAUSES_S:
        left_s += WORK_S + pause_s
        if left_s > 0:
            return left_s if left_s <= pause_s else 0
    return 0
