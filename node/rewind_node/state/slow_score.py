"""The score that turns samples of a disk's or a link's speed into a verdict that does not change every second."""

SLOW_US = 50_000  # a shorter delay is never slow: a sound disk takes nearly this long for a few megabytes
SCORE_MAX = 8  # in samples; if all nodes slow down at once, the others' reports show it well before
OTHERS_MIN = 2  # with fewer other nodes at work, appends wait for this node whoever leads


class SlowScore:
    """A score that a slow sample raises and a good one lowers. `is_slow` holds from `SCORE_MAX` until it is 0 again."""

    def __init__(self) -> None:
        self.is_slow = False
        self._score = 0

    def count(self, *, is_slow: bool) -> None:
        """Count one sample."""
        self._score = min(self._score + 1, SCORE_MAX) if is_slow else max(self._score - 1, 0)
        self.is_slow = self._score > 0 if self.is_slow else self._score == SCORE_MAX
