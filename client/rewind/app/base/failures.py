"""Failures of workers: their record, which end a worker, which are temporary, and the pause before a retry."""

from random import SystemRandom

from rewind.errors import (
    AccessDenied,
    Closed,
    ContextNotFound,
    DeadlineExceeded,
    OutcomeUnknown,
    Overloaded,
    ProtocolError,
    RewindError,
    StorageFull,
    Unavailable,
)
from rewind_cluster.util.interruptible import reentrant_lock

PERMANENT = AccessDenied, Closed, ContextNotFound, ProtocolError
TEMPORARY = DeadlineExceeded, OutcomeUnknown, Overloaded, StorageFull, Unavailable
RETRY_MAX_S = 300
JITTER = 0.25


class FailureRecord:
    """A worker's `last` error, and the number of its failed `attempts` in this process, over all its runs."""

    def __init__(self) -> None:
        self.last: Exception | None = None
        self.attempts = 0
        self._counting = reentrant_lock()

    def count_attempt(self) -> None:
        """Count a failed attempt. Any thread may call this."""
        with self._counting:
            self.attempts += 1


def retry_pause_s(failures: int) -> int:
    """Return the pause before the retry of a timer or a reaction, given the number of its earlier failures."""
    return min(1 << failures, RETRY_MAX_S)


def with_jitter(pause_s: float) -> float:
    """Shorten a pause at random, so that calls which have failed together are not repeated together."""
    return pause_s * SystemRandom().uniform(1 - JITTER, 1)


def is_outage(error: Exception) -> bool:
    """Return whether an error comes from the cluster's state. Such a failure does not count towards `max_attempts`."""
    return isinstance(error, OutcomeUnknown) or (isinstance(error, RewindError) and error.retriable)


def is_at_limit(error: Exception | None) -> bool:
    """Return whether a context's limit has refused a command.

    Unlike an outage, such a refusal can come before the command's timeout, so the worker must slow down by itself.
    """
    return isinstance(error, StorageFull | Overloaded) and error.limit is not None
