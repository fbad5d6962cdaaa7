"""Checkpoint access: the way from a worker to its checkpoint, which may be locked, or turn out to be Django's."""

import json
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from functools import partial

from rewind.app.base.interrupts import is_interrupt
from rewind.app.base.logs import log
from rewind.app.base.runtimes import Runtime
from rewind.app.projections.checkpoints.base import BUILD_ANEW, CheckpointLostError, Clear, LockedError
from rewind.app.projections.checkpoints.kinds import checkpoint_in
from rewind.app.projections.checkpoints.timestamps import seen_in
from rewind.app.projections.checkpoints.transactions import WrapsDjango
from rewind.app.projections.databases import BUSY_PAUSE_S
from rewind.app.projections.errors import ProjectionFailed, WentBackError
from rewind.app.projections.shared_poll import SharedPoll
from rewind.app.projections.status import LockWait, Status
from rewind.app.projections.stopping import Stop
from rewind.errors import InvalidArgument, RewindError


class CheckpointAccess:
    """One worker's `checkpoint`. The first transaction may replace that object, so nobody else may keep it.

    `selection` is the filter that is stored with it.
    """

    def __init__(self, runtime: Runtime, status: Status, begin: object, selection: Mapping[str, object]) -> None:
        self.runtime, self.status, self.name = runtime, status, status.name
        self._new_checkpoint = partial(checkpoint_in, runtime, begin, self.name, json.dumps(selection, sort_keys=True))
        self.checkpoint = self._new_checkpoint()
        self.shared_poll = SharedPoll(runtime)
        self.last_start = ""  # the checkpoint from which the runner has started last

    def is_permanent(self, error: Exception) -> bool:
        """Return whether no retry can help. After a failed event, that depends on the kind of checkpoint."""
        if isinstance(error, ProjectionFailed):
            return not self.checkpoint.can_roll_back
        return is_interrupt(error) or (isinstance(error, RewindError) and not error.retriable)

    def check_origin(self, stored: str) -> str:
        """Return a stored checkpoint, unless it belongs neither to the store's context nor to one of its ancestors."""
        if stored and not self.runtime.is_own(stored):
            raise InvalidArgument(
                f"projection {self.name!r} was built from another cluster or context than {self.runtime.store!r}: "
                f"connect to that one. To build it from this one instead, {BUILD_ANEW}"
            )
        return stored

    async def prepare(self) -> str:
        """Check the database, and return the checkpoint, which is created if it is missing."""
        await self.checkpoint.prepare()
        return await self.checkpoint.read() or ""

    async def verified_start(self, find: Callable[[], Awaitable[str | None]]) -> str:
        """Return the checkpoint that `find` gives, unless that is missing, or has events that the cluster has lost."""
        with self.status.timed():
            start = await find()
            stored = start and await self.checkpoint.read_stored()
        if start is None:
            raise CheckpointLostError(self.name)
        await self.runtime.verify_seen(seen_in(stored or "", self.runtime.origin))
        return start

    async def reset(self, clear: Clear) -> None:
        """Empty the read model, and send all runners back to the start."""
        await self.outwait_locks(lambda: self.checkpoint.reset(clear), Stop())
        self.status.record.last = None

    async def in_any_database[T](self, work: Callable[[], Awaitable[T]]) -> T:
        """Do work that may have the first transaction. If that shows that `begin` wraps Django's, begin again."""
        checkpoint = self.checkpoint
        try:
            return await work()
        except WrapsDjango as found:
            if self.checkpoint is checkpoint:  # Otherwise a concurrent call has already switched.
                self.checkpoint = self._new_checkpoint(*found.args)
        return await work()

    async def keeping_open(self, work: Callable[[], Awaitable[None]], stop: Stop) -> None:
        """Do a series of transactions, and start over whenever the stored checkpoint has gone back."""

        async def series() -> None:
            async with self.checkpoint.kept_open():
                while not stop.is_requested:
                    with suppress(WentBackError):
                        return await self.outwait_locks(work, stop)
            return None

        await self.in_any_database(series)

    async def outwait_locks(self, work: Callable[[], Awaitable[None]], stop: Stop) -> None:
        """Repeat `work` while the checkpoint is locked, for as long as the application's connections would wait."""
        wait = LockWait(self.name)
        while not stop.is_requested:
            try:
                return await work()
            except LockedError as error:
                locked = error
            waited_s = wait.note_attempt(self.last_start)
            if locked.limit_s is not None and waited_s >= locked.limit_s:
                raise locked.__cause__ or locked
            if stall := wait.report(waited_s):
                log.warning("%s", stall)
                if stop.is_run:
                    self.status.record.last = stall
            await self.runtime.sleep(BUSY_PAUSE_S)
        return None
