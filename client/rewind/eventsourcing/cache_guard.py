"""The guard of the library's aggregate cache against events that a revert of the disks has lost.

The library knows a cached aggregate only by its version, which another writer can use again after a revert. An
application's events are in one partition, so its cache has no lost event as long as the newest one that it has seen is
still stored.
"""

from contextlib import suppress

from rewind.blocking.store import Store
from rewind.calls.seen_events import verify_seen
from rewind.calls.steps import run_steps
from rewind.core.base.seen import NOTHING_SEEN, Seen
from rewind.engine.clock import now_us
from rewind.errors import EventsLost, RewindError
from rewind.events import AppendResult, Event

TRUSTED_US = 1_000_000  # A check holds for this long, because a reverted cluster needs longer to serve again.


class CacheGuard:
    """The newest event that an application's recorders have written or read. Any thread may use it."""

    def __init__(self) -> None:
        self._partition, self._seen = 0, NOTHING_SEEN
        self._trusted_until_us = 0

    def check(self, store: Store) -> None:
        """Raise `EventsLost` if that event is lost. Every later call then raises too."""
        if not self._seen.position or (began_us := now_us()) < self._trusted_until_us:
            return
        calls, engine = store._calls, store._engine  # noqa: SLF001 - No public call compares timestamps.
        try:
            run_steps(verify_seen(calls.origin, {self._partition: self._seen}, calls.timeout_us), engine)
        except EventsLost:
            raise EventsLost(
                "the aggregate cache may have events that the cluster has lost: stop the application, and see "
                '"A machine was put back to a snapshot" in the runbook'
            ) from None
        self._trusted_until_us = began_us + TRUSTED_US

    def add_written(self, store: Store, result: AppendResult) -> None:
        """Record an append. That has succeeded, so a check that fails is left to the next call."""
        with suppress(RewindError):
            self.check(store)
            self.add(result)

    def add(self, last: Event | AppendResult) -> None:
        """Record an event that the cache may get. Call `check` first, or it could hide a lost one."""
        self._partition = last.partition
        self._seen = max(self._seen, Seen(last.position, last.timestamp))
