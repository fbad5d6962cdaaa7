"""Starting a projection, from its checkpoint or after a rebuild. A checkpoint that is unusable is always refused."""

from contextlib import suppress
from functools import partial

from rewind.app.base.logs import log
from rewind.app.projections.checkpoint_access import CheckpointAccess
from rewind.app.projections.checkpoints.base import Clear, OtherFilterError
from rewind.app.projections.checkpoints.timestamps import seen_in
from rewind.app.projections.source import Source
from rewind.app.projections.stopping import Stop
from rewind.arguments import check_flag
from rewind.errors import EventsDeleted, EventsLost, InvalidArgument, StaleCheckpoint


class ProjectionStarter:
    """The `Starter` of a projection."""

    def __init__(self, access: CheckpointAccess, source: Source, *, is_parallel: bool) -> None:
        self._access, self._source = access, source
        self._needs_check_of_parallel = is_parallel
        self.has_checked_expiry = False  # It keeps a retry from warning again. A new run or a rebuild resets it.

    async def prepare(self) -> str:
        """Check the database, and return the checkpoint, which is created if it is missing."""
        start = self._access.check_origin(await self._access.prepare())
        if self._needs_check_of_parallel:
            await self._check_parallel()
        return start

    async def start(self, *, is_again: bool) -> str:
        """Return the checkpoint to start from. Only the first start of a call may create a missing checkpoint."""
        start = await self._access.verified_start(self._access.checkpoint.read if is_again else self.prepare)
        if not start and not self.has_checked_expiry and await self._has_expired_events():
            log.warning(
                "projection %r starts from the oldest event that is left. Earlier ones have expired, so its read model "
                "may be incomplete",
                self._access.name,
            )
        self.has_checked_expiry = not start
        return start

    async def rebuild(self, clear: Clear, *, skip_expired: bool) -> None:
        """Empty the read model, and send all runners back to the start."""
        access = self._access
        # A `Memory` is built again at each start anyway.
        if not check_flag("skip_expired", skip_expired) and access.checkpoint.can_roll_back:
            await access.in_any_database(partial(access.outwait_locks, self._refuse_losing_rows, Stop()))
        await access.in_any_database(partial(access.reset, clear))
        self.has_checked_expiry = False

    async def _has_expired_events(self) -> bool:
        return any((await self._source.expired_positions()).values())

    async def _check_parallel(self) -> None:
        reason = await self._access.checkpoint.why_no_claims()
        if not reason and len(await self._source.expired_positions()) == 1:
            reason = "its context has only one partition"
        if reason:
            text = f"the runners of projection {self._access.name!r} can only take turns, because {reason}"
            raise InvalidArgument(f"{text}: change that, or leave parallel=True out")
        self._needs_check_of_parallel = False

    async def _refuse_losing_rows(self) -> None:
        if await self._has_expired_events() and await self._is_from_this_history():
            raise EventsDeleted(
                f"a rebuild of projection {self._access.name!r} would lose what came from expired events; nothing was "
                "changed: give it a new name and new tables, or accept the loss with rebuild(..., skip_expired=True)"
            )

    async def _is_from_this_history(self) -> bool:
        """Return whether the read model has a checkpoint, and no event that the cluster lacks for another reason."""
        access, runtime = self._access, self._access.runtime
        try:
            if not (stored := access.check_origin(await access.checkpoint.read() or "")):
                return False
            await runtime.verify_seen(seen_in(await access.checkpoint.read_stored() or "", runtime.origin))
            with suppress(EventsDeleted):
                await runtime.consume(runtime.store.read_all(after=stored, limit=0, ordered=False), bool)
        except OtherFilterError:
            return True
        except EventsLost, InvalidArgument, StaleCheckpoint:
            return False
        return True
