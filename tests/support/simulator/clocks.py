"""A machine's clocks, made from the true time: a monotonic one that drifts, and a wall clock that may jump as well.

Everything is in whole microseconds and rates in millionths, so that no rounding differs between machines.
"""

from random import Random

MILLION = 1_000_000
DRIFT_PPM_MAX = 100_000  # a tenth too fast or too slow: far worse than any quartz
WALL_DRIFT_PPM_MAX = 500
WALL_SKEW_US_MAX = 2 * MILLION
NTP_GAIN = 40  # leaves a skew of 50 ms at most
UPTIME_US_MAX = 100 * 86_400 * MILLION
EPOCH_US = 1_750_000_000 * MILLION


class MachineClock:
    """The clocks of one machine. Every method takes the true time."""

    def __init__(self, random: Random) -> None:
        self._random = random
        self._natural_ppm = MILLION + random.randint(-DRIFT_PPM_MAX, DRIFT_PPM_MAX)
        self._wall_ppm = MILLION + random.randint(-WALL_DRIFT_PPM_MAX, WALL_DRIFT_PPM_MAX)
        self._wall_us = EPOCH_US + random.randint(-WALL_SKEW_US_MAX, WALL_SKEW_US_MAX)
        self.jump_us = 0  # what the wall clock is off by, beyond its drift
        self.reboot(0)

    def synchronize(self) -> None:
        """Bring the wall clock close to the true time, as NTP does."""
        self._wall_us = EPOCH_US + (self._wall_us - EPOCH_US) // NTP_GAIN

    def reboot(self, true_us: int) -> None:
        """Reset the monotonic clock, as a reboot does."""
        self._ppm = self._natural_ppm
        self._since_us = true_us
        self._shown_us = self._random.randrange(UPTIME_US_MAX)

    def monotonic_us(self, true_us: int) -> int:
        """Return what the monotonic clock shows."""
        return self._shown_us + (true_us - self._since_us) * self._ppm // MILLION

    def wall_us(self, true_us: int) -> int:
        """Return what the wall clock shows."""
        return self._wall_us + true_us * self._wall_ppm // MILLION + self.jump_us

    def true_us(self, monotonic_us: int) -> int:
        """Return the first true time at which the monotonic clock reaches this value, at its current rate."""
        return self._since_us - (self._shown_us - monotonic_us) * MILLION // self._ppm + 1

    def set_speed(self, factor: int, true_us: int) -> None:
        """Run the monotonic clock at this multiple of its natural rate from now on."""
        self._shown_us = self.monotonic_us(true_us)
        self._since_us = true_us
        self._ppm = self._natural_ppm * factor
