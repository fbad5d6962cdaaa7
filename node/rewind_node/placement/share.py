"""A share of a node's time: after a turn with a slice of work that can wait comes a pause, while clients have work.

What a slice costs is measured, the disk's part included, so the share means the same on any machine and for any data.
"""

BUSY_US = 500_000  # since clients last had work done: a follower may hear of appends only with each heartbeat
QUIET_US = 10_000_000  # without any: then nobody is expected to meet a long turn
COST_US_MAX = 50_000  # of a slice: a turn that took longer was held up by something else
SMOOTHING = 8  # turns that count for the usual one


class Share:
    """When the next slice may be done: at `next_us`."""

    def __init__(self, now_us: int) -> None:
        self.next_us = now_us
        self._served_us = now_us - QUIET_US
        self._usual_us = 0  # of a turn without a slice

    def served(self, now_us: int) -> None:
        """Take in that work was done for clients."""
        self._served_us = now_us

    def is_quiet(self, now_us: int) -> bool:
        """Return whether clients have wanted nothing for long."""
        return now_us - self._served_us >= QUIET_US

    def passed(self, turn_us: int) -> None:
        """Take in how long a turn without a slice took."""
        self._usual_us += (turn_us - self._usual_us) // SMOOTHING

    def spent(self, began_us: int, turn_us: int, percent: int) -> None:
        """Take in a turn with a slice: what it took beyond the usual is the slice's, and a quarter at least."""
        if began_us - self._served_us < BUSY_US:
            cost_us = min(max(turn_us - self._usual_us, turn_us // 4), COST_US_MAX)
            self.next_us = began_us + cost_us * 100 // percent
