"""Retries: exponential backoff, and the logging of persistent failures.

Delays grow and are jittered, so that clients do not all retry at once. A failure that persists is logged, and again
every minute.
"""

import logging
from collections.abc import Callable
from dataclasses import dataclass

BACKOFF_FIRST_US = 5_000  # an election takes a tenth of a second, which this covers with a few prompt retries
BACKOFF_MAX_US = 250_000


class Backoff:
    """Delays that double from 5 ms to 250 ms, each jittered down by up to half. `random` returns numbers in [0, 1)."""

    __slots__ = ("_delay_us", "_random")

    def __init__(self, random: Callable[[], float]) -> None:
        self._random = random
        self._delay_us = BACKOFF_FIRST_US

    def next_us(self) -> int:
        """Return how long to wait now."""
        delay_us = int(self._delay_us * (1 + self._random()) / 2)
        self._delay_us = min(self._delay_us * 2, BACKOFF_MAX_US)
        return delay_us

    def reset(self) -> None:
        """Reset the delay after a success."""
        self._delay_us = BACKOFF_FIRST_US


WARN_AFTER_US = 10_000_000  # elections, restarts and waiting for another group member take less than this
WARN_AGAIN_US = 60_000_000

logger = logging.getLogger("rewind.client")


@dataclass(slots=True)
class _Failure:
    since_us: int
    warn_us: int
    reason: str


class FailureLog:
    """The persistent failures of one consumer, by operation and partition. `log` is called like `Logger.log`."""

    def __init__(self, owner: str, log: Callable[..., None] = logger.log) -> None:
        self._log = log
        self._owner = owner
        self._failures: dict[tuple[str, int], _Failure] = {}

    def record_failure(self, operation: str, partition: int, reason: str, now_us: int) -> None:
        """Record a failure."""
        failure = self._failures.setdefault((operation, partition), _Failure(now_us, now_us + WARN_AFTER_US, reason))
        failure.reason = reason

    def record_success(self, operation: str, partition: int, now_us: int) -> None:
        """Record a success."""
        failure = self._failures.pop((operation, partition), None)
        if failure is not None and now_us - failure.since_us >= WARN_AFTER_US:
            self._log(logging.INFO, "%s: %s partition %d works again", self._owner, operation, partition)

    def forget(self, partition: int) -> None:
        """Forget the failures of a partition that is no longer needed."""
        self._failures = {key: failure for key, failure in self._failures.items() if key[1] != partition}

    def warn_overdue(self, now_us: int) -> None:
        """Log a warning for each operation that has been failing for too long."""
        for (operation, partition), failure in self._failures.items():
            if now_us >= failure.warn_us:
                failure.warn_us = now_us + WARN_AGAIN_US
                failed_s = (now_us - failure.since_us) / 1e6
                self._log(
                    logging.WARNING, "%s: %s partition %d has failed for %.0f s, still trying; last: %s",
                    self._owner, operation, partition, failed_s, failure.reason,
                )  # fmt: skip
