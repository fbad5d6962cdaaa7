"""Applying a projection's batch: all that surrounds its transaction, from reading tombstones to `after_commit`."""

from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager
from functools import partial

from rewind.app.base.interrupts import is_callers_interrupt
from rewind.app.base.logs import describe, log
from rewind.app.codec import Tombstone
from rewind.app.codec.deletions import is_for_whole_stream, whole_tombstone
from rewind.app.projections.batch_spans import BatchSpan
from rewind.app.projections.checkpoint_access import CheckpointAccess
from rewind.app.projections.checkpoints.base import CommitRefusedError, StoppedError
from rewind.app.projections.commits import Apply
from rewind.app.projections.errors import BulkFailedError, ProjectionFailed
from rewind.app.projections.handlers import Handlers
from rewind.app.projections.stopping import PacedEvents
from rewind.events import TOMBSTONE_TYPES, Event

AfterCommit = Callable[[Sequence[Event]], object]


class Applier:
    """Gives batches to a projection's functions, and reports those of their errors that do not stop the runner."""

    def __init__(self, access: CheckpointAccess, handlers: Handlers, after_commit: AfterCommit | None) -> None:
        self._access, self._runtime = access, access.runtime
        self._handlers, self._after_commit = handlers, after_commit
        self._has_warned_of_bulk = False
        self._passed_errors: list[BaseException] | None = None  # They are kept only within `strictly`.

    @asynccontextmanager
    async def applying(self, events: PacedEvents) -> AsyncIterator[Apply]:
        """Yield what applies the events. If the block has committed them, call `after_commit`."""
        span = BatchSpan(self._runtime, self._access.name, events) if self._runtime.spans else None
        try:
            apply = await self._prepare(events)
            yield (lambda tx, paced: span.around(apply(tx, paced))) if span else apply
            with events.stop.in_function():
                if self._after_commit is not None and (applied := self._handlers.coder.without_skipped(events)):
                    notifying = self._access.checkpoint.after_commit(partial(self._notify, self._after_commit, applied))
                    await (span.around(notifying) if span else notifying)
        except BaseException as error:
            if span:
                span.end(_failure_in(error))
            raise
        if span:
            span.end(None)

    async def _prepare(self, events: PacedEvents) -> Apply:
        """Ask the cluster what the events need, before a lock is held."""
        tombstones = {}
        for event in [event for event in events if event.type in TOMBSTONE_TYPES]:
            if is_for_whole_stream(event):
                tombstones[event] = whole_tombstone(event)
            elif event.erased:
                events.stop.check()
                tombstones[event] = await self._reconstruct(event)
        return partial(self._handlers.apply, self._access.checkpoint, tombstones)

    async def _reconstruct(self, tombstone: Event) -> Tombstone:
        """Ask the stream what a tombstone covers, because a later erasure has removed the tombstone's own data."""
        read = partial(self._runtime.store.read, tombstone.stream, after=None, before=tombstone.version)
        if tombstone.type == "$erased":
            erased: set[int] = set()
            await self._runtime.consume(read(), lambda event: erased.add(event.version) if event.erased else None)
            return Tombstone(tombstone.type, erased)
        first = await self._runtime.take(read(limit=1), 1)
        return Tombstone(tombstone.type, range(1, first[0].version if first else tombstone.version))

    async def _notify(self, after_commit: AfterCommit, events: Sequence[Event]) -> None:
        try:
            await self._runtime.call_hook(after_commit, events)
        except Exception as error:  # The batch is committed, so there is nothing to retry.
            if is_callers_interrupt(error):
                raise
            self._access.status.record.count_attempt()
            text = "after_commit of projection %r has failed, and is not called again for this batch: %s"
            log.error(text, self._access.name, describe(error))
            if self._passed_errors is not None:
                self._passed_errors.append(error)

    def report_bulk_failure(self, error: BaseException) -> None:
        """Report an error of `apply_many` that has not come again when the events were applied one by one."""
        name = self._access.name
        if self._passed_errors is not None:
            error.add_note(f"apply_many of projection {name!r} fails for several events, but not for each alone")
            self._passed_errors.append(error)
        elif not self._has_warned_of_bulk:
            self._has_warned_of_bulk = True
            text = "apply_many of projection %r has failed for several events, which are repeated one by one: %s"
            log.warning(text, name, describe(error))

    @contextmanager
    def strictly(self) -> Iterator[None]:
        """Raise the first error of `after_commit` or `apply_many` at the end of the block, so that a test sees it."""
        errors: list[BaseException] = []
        self._passed_errors = errors
        try:
            yield
        finally:
            self._passed_errors = None
        if errors:
            raise errors[0]


def _failure_in(error: BaseException) -> BaseException | None:
    """Return the error of a handler or a database that has ended a transaction. A stop is none."""
    if isinstance(error, CommitRefusedError):
        return error.error
    if isinstance(error, ProjectionFailed | BulkFailedError):
        return error.__cause__ or error
    return None if isinstance(error, StoppedError) else error
