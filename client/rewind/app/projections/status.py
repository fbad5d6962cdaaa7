"""The status of a runner: its last failure, or else what stands still. Any thread may ask for it."""

import math
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from types import TracebackType

from rewind.app.base.failures import FailureRecord
from rewind.app.base.runtimes import now_s
from rewind.app.projections.backlogs import Backlog
from rewind.app.projections.checkpoints.base import LOCK_WAIT_S
from rewind.app.projections.checkpoints.positions import positions_of
from rewind.app.projections.errors import ProjectionFailed
from rewind.errors import Unavailable
from rewind_cluster.util.formatting import partition_list

STALL_S = 10.0  # A transaction that lasts this long while the checkpoint stands still is no ordinary batch.
LOCK_REPORT_S = 30.0  # A long wait for a lock is logged as often as a failure that lasts.


def lacking_leader(partitions: Sequence[int]) -> str:
    """Return the text for the partitions that hold an ordered projection up."""
    return (
        f"no leader answers for {partition_list(sorted(partitions))}, and only a projection with ordered=False goes on"
    )


def held_partitions(backlog: Backlog) -> list[int]:
    """Return the partitions in which another parallel runner stands still."""
    return backlog.held_for(STALL_S)


class Status:
    """The `error` of one worker. While it follows a subscription, its `Follower` sets `stalled` and `held`."""

    def __init__(self, name: str, record: FailureRecord) -> None:
        self.name = name
        self.record = record
        self.stalled: Sequence[int] = ()  # the partitions for which ordered events wait
        self.held: Sequence[int] = ()  # see `held_partitions`
        self._trace: TracebackType | None = None  # the traceback with which `run` has caught the last failure
        # When each open transaction began. There can be several, because `catch_up` may run beside `run`.
        self._transactions: dict[object, float] = {}

    @property
    def error(self) -> Exception | None:
        """The last failure, or else an error for a partition or a transaction that stands still.

        That error is made here, because a runner that is blocked in the transaction cannot report it.
        """
        if (failure := self.record.last) is not None:
            return failure
        if stalled := self.stalled:
            return Unavailable(f"the next events of {self.name!r} must wait: {lacking_leader(stalled)}")
        if held := self.held:
            return self.held_up(held)
        if (open_s := now_s() - min(self._transactions.copy().values(), default=math.inf)) < STALL_S:
            return None
        text = f"{self.name!r} has been in one transaction for {open_s:.0f} s"
        return Unavailable(f"{text}: its connection to the database or a handler stands still, or takes that long")

    def held_up(self, partitions: Sequence[int]) -> Unavailable:
        """Return the error for `held_partitions`."""
        text = f"{self.name!r} waits for {partition_list(sorted(partitions))}"
        return Unavailable(f"{text}: another runner or transaction stands still there, or takes that long")

    @contextmanager
    def timed(self) -> Iterator[None]:
        """Record when the `with` block began, so that `error` can report a block that stands still."""
        self._transactions[key := object()] = now_s()
        try:
            yield
        finally:
            del self._transactions[key]

    def note_failure(self, error: Exception) -> None:
        """Keep and count an error that `run` has caught."""
        self.record.last, self._trace = error, error.__traceback__
        self.record.count_attempt()

    def note_progress(self) -> None:
        """Forget the last failure, unless it is that of an event, which may still be to come."""
        if not isinstance(self.record.last, ProjectionFailed):
            self.record.last = None

    def note_checkpoint(self, checkpoint: str) -> None:
        """Forget the failure of an event that a stored checkpoint includes."""
        if checkpoint and isinstance(failure := self.record.last, ProjectionFailed):
            position = positions_of(checkpoint).get(failure.event.partition, 0)
            if position >= failure.event.position:
                self.record.last = None

    def as_caught(self, error: Exception) -> Exception:
        """Return an error to raise again. Each `raise` adds to its traceback, which would keep all callers' frames."""
        return error.with_traceback(self._trace) if error is self.record.last else error


class LockWait:
    """One wait for the checkpoint's lock, which takes several attempts."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._since_s, self._failed_s, self._report_s, self._start = 0.0, -math.inf, STALL_S, ""

    def note_attempt(self, start: str) -> float:
        """Return how long the wait has lasted. It begins again if the runner's `start` has moved, or after a gap."""
        if start != self._start or now_s() > self._failed_s + STALL_S:
            self._since_s, self._report_s, self._start = now_s() - LOCK_WAIT_S, STALL_S, start
        self._failed_s = now_s()
        return self._failed_s - self._since_s

    def report(self, waited_s: float) -> Unavailable | None:
        """Return an error if it is time to report the wait."""
        if waited_s < self._report_s:
            return None
        self._report_s += LOCK_REPORT_S
        text = f"{self._name!r} has waited {waited_s:.0f} s for a lock on its checkpoint"
        return Unavailable(f"{text}: another runner or transaction stands still, or takes that long")
