"""Starting the timers' index. It can always be made again from the events, so one that is unusable is rebuilt."""

from collections.abc import Callable
from contextlib import suppress
from functools import partial

from rewind.app.base.logs import log
from rewind.app.projections.checkpoint_access import CheckpointAccess
from rewind.app.projections.checkpoints.positions import includes
from rewind.app.timers.timer_index import TimerIndex
from rewind.app.timers.timer_renewal import Renewal
from rewind.errors import EventsLost, InvalidArgument


class IndexStarter:
    """The `Starter` of the timers with a prefix. `is_started` says whether their worker is."""

    def __init__(
        self, access: CheckpointAccess, index: TimerIndex, prefix: str, renewal: Renewal, is_started: Callable[[], bool]
    ) -> None:
        self._access, self._runtime, self._name = access, access.runtime, access.name
        self._index, self._prefix, self._renewal, self._is_started = index, prefix, renewal, is_started
        self._has_index = False  # whether this run has found or built its index

    async def prepare(self) -> str:
        """Return the checkpoint to start from, after emptying an index that this context has not produced.

        A restore or recovery changes the cluster's ID. An older index may then have a valid checkpoint, and still lack
        a timer whose firing was lost.
        """
        await self._runtime.offload(self._index.file.create)
        await self._runtime.offload(self._index.migrate, self._prefix, takes_lock=True)
        with suppress(InvalidArgument):
            stored = await self._access.prepare()
            if not stored or includes(await self._runtime.present_checkpoint(), stored):
                return stored
        if self._has_index and self._is_started():  # The two would empty each other's index for ever.
            raise InvalidArgument(
                f"the timers of another cluster use {self._index.file.path} too: give each its own file"
            )
        log.warning("the index of %r is from another context or from before a restore, so it is rebuilt", self._name)
        await self._access.reset(partial(self._runtime.offload, self._index.clear))
        return ""

    async def start(self, *, is_again: bool) -> str:
        """Return the checkpoint to start from, after emptying an index with events that the cluster has lost."""
        self._renewal.start_over()
        self._has_index = is_again
        with suppress(EventsLost):
            return await self._access.verified_start(self.prepare)
        log.warning("the index of %r has events that the cluster has lost, so it is rebuilt", self._name)
        await self._access.reset(partial(self._runtime.offload, self._index.clear))
        return await self._access.verified_start(self.prepare)
