"""The pace of background work: when its next slice may run on a node that serves clients.

A slice may run by either of two rules:

- **The share.** A pause follows each slice, so that slices take the share of the time that `copy-share` gives.
- **Spare time.** No client has needed the node for as long as such a pause. An append then waits for one short slice at
  most, and its later steps meet none. A node that is really busy has no such gaps, and so gives only the share.

With a share of 20 %, where `S` is a slice and `c` is work for a client:

    busy     cScccccSccccSccccS
    quiet    SSSSSSc....SSSSSSS

Spare time is left unused if the operator has lowered the share, or if using it would delay clients after all: because
the slices are long, as on a slow disk, or because they fill a disk or a link that requests need too.
"""

from rewind_cluster.settings import DEFAULT_SHARE
from rewind_node.base.metrics import Histogram

BUSY_US = 500_000  # clients count as active this long, because a follower may learn of appends only with each heartbeat
QUIET_US = 10_000_000  # after this long without client work, a long turn is unlikely to delay anyone
COST_US_MAX = 50_000  # the most that a slice is charged; a longer turn was delayed by something else
SMOOTHING = 8  # turns in a moving average
IDLE_US_MIN = 2000  # A client that sends one request after the other leaves shorter gaps than this.
SPARE_COST_US_MAX = 5000  # A request waits for half a slice on average, and this is about what an append takes.

SLOWDOWN_FACTOR = 2  # Requests count as delayed if they take so many times as long as usual,
SLOWDOWN_S = 0.001  # and this much more, which the scheduler alone can cause.
SLOW_POLLS_MAX = 5  # So many more polls must have seen delayed requests than usual, which no single stall causes.
BACKOFF_US = 10_000_000  # Spare time is then left unused for twenty times as long as those polls have taken.
RELAPSE_US = 2_500_000  # If the delays are back so soon after a backoff, the next one is twice as long,
BACKOFF_US_MAX = 16 * BACKOFF_US  # up to this, so that less than 1 % of the requests are delayed.
MEDIAN_STEP = 1.1  # Each sample moves the estimate of the median towards itself by this factor.


class DutyCycle:
    """The time of the next slice. Its cost is measured, disk time included, so a share means the same everywhere."""

    def __init__(self, now_us: int) -> None:
        self.may_use_spare_time = True
        self._share_us = now_us  # when the share allows the next slice
        self._pause_us: int | None = None  # how long a gap must be to count as spare time; None if none does
        self._spare_us = now_us  # no spare time is used before this, after a slice that was longer than its charge
        self._served_us = now_us - QUIET_US
        self._average_turn_us = 0  # the average duration of a turn without a slice
        self._average_cost_us = 0

    def next_us(self, request_us: int) -> int:
        """Return when the next slice is allowed. `request_us` is when the node last worked on a client's request."""
        if self._pause_us is None or not self.may_use_spare_time:
            return self._share_us
        return min(self._share_us, max(self._spare_us, request_us + self._pause_us))

    def record_client_work(self, now_us: int) -> None:
        """Record that clients have read or written since the last poll."""
        self._served_us = now_us

    def is_quiet(self, now_us: int) -> bool:
        """Return whether clients have been idle for `QUIET_US`."""
        return now_us - self._served_us >= QUIET_US

    def record_plain_turn(self, turn_us: int) -> None:
        """Record the duration of a turn without a slice."""
        self._average_turn_us += (turn_us - self._average_turn_us) // SMOOTHING

    def record_slice_turn(self, began_us: int, turn_us: int, percent: int) -> None:
        """Record a turn with a slice, whose cost is the time beyond an average turn, at least a quarter of the turn."""
        cost_us = max(turn_us - self._average_turn_us, turn_us // 4)
        if cost_us > COST_US_MAX:
            self._spare_us = began_us + min(cost_us * 100 // percent, BACKOFF_US)
            cost_us = COST_US_MAX
        self._average_cost_us += (cost_us - self._average_cost_us) // SMOOTHING
        is_harmless = percent >= DEFAULT_SHARE and self._average_cost_us <= SPARE_COST_US_MAX
        self._pause_us = max(IDLE_US_MIN, cost_us * (100 - percent) // percent) if is_harmless else None
        if began_us - self._served_us < BUSY_US:
            self._share_us = began_us + cost_us * 100 // percent


class Slowdown:
    """Whether requests take much longer while spare time is used, because they share a disk or a link with slices."""

    def __init__(self, latencies: Histogram) -> None:
        self._latencies = latencies
        self._count, self._sum_s = 0, 0.0  # of `latencies` at the last poll
        self._usual_s = 0.0  # the median without the use of spare time, or 0 if that is unknown
        self._slow_polls = 0
        self._backoff_us = self._backoff_until_us = 0

    def poll(self, now_us: int, *, has_sliced: bool) -> bool:
        """Look at the requests since the last poll, and return whether spare time must be left unused."""
        count, sum_s = sum(self._latencies.counts), self._latencies.sum
        if count > self._count:
            mean_s = (sum_s - self._sum_s) / (count - self._count)
            self._count, self._sum_s = count, sum_s
            if has_sliced and now_us >= self._backoff_until_us:
                self._judge(mean_s, now_us)
            else:
                step = MEDIAN_STEP if mean_s > self._usual_s else 1 / MEDIAN_STEP
                self._usual_s = self._usual_s * step or mean_s
        return now_us < self._backoff_until_us

    def _judge(self, mean_s: float, now_us: int) -> None:
        is_slow = mean_s > SLOWDOWN_FACTOR * self._usual_s + SLOWDOWN_S
        self._slow_polls = max(0, self._slow_polls + (1 if is_slow else -1))
        if self._slow_polls == SLOW_POLLS_MAX:
            is_relapse = self._backoff_us and now_us - self._backoff_until_us < RELAPSE_US
            self._backoff_us = min(2 * self._backoff_us, BACKOFF_US_MAX) if is_relapse else BACKOFF_US
            self._slow_polls, self._backoff_until_us = 0, now_us + self._backoff_us
