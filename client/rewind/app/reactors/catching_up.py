"""Catching up: how `catch_up` and `settle` get a reactor's or an effect worker's group to settle its events.

If the worker is running, the caller only waits for it. Otherwise the caller reacts to the events itself, one by one.
Either way, a failure is raised to the caller.
"""

from collections import Counter
from collections.abc import Awaitable, Callable, Iterable

from rewind.app.base.runtimes import now_s, resolve
from rewind.app.projections.runner import positions_of, present_checkpoint
from rewind.app.reactors.member import Member
from rewind.errors import DeadlineExceeded
from rewind.events import Event

CATCH_UP_POLL_S = 0.02  # a fifth of the time in which acknowledgements reach the cluster
DELIVERY_WAIT_S = 0.5  # If a stored event has not come after this long, another member may have it.


class CatchingUp:
    """One caller's wait for the group of `member`.

    `settle_next(wait_s)` returns an event that the caller has settled, or None after a short wait. `report()` tells the
    cluster how far the caller is, if the caller is a member itself.
    """

    def __init__(
        self, member: Member, settle_next: Callable[[float], Awaitable[Event | None]], report: Callable[[], None]
    ) -> None:
        self._member, self._runtime = member, member.action.runtime
        self._settle_next, self._report = settle_next, report
        self._settled = Counter[str]()  # by stream, the last position that the caller itself has settled

    async def reach(self, events: Iterable[Event], timeout_s: float) -> None:
        """Return when the group has settled these new events.

        If this member receives them all itself, it does not wait until its acknowledgements have reached the cluster.
        """
        for event in events:
            while (
                event.stream.startswith(self._member.membership.prefix) and self._settled[event.stream] < event.position
            ):
                if not (settled := await self._settle_next(DELIVERY_WAIT_S)):
                    return await self.reach_present(timeout_s)
                self._settled[settled.stream] = settled.position
        return None

    async def reach_present(self, timeout_s: float) -> None:
        """Return when the cluster knows that the group has settled all events that exist now."""
        heads = positions_of(await present_checkpoint(self._runtime))
        left_before, moved_s = 0, now_s()
        while True:
            status = await resolve(self._runtime.store.group_status(self._member.name))
            done = {number: each.checkpoint if each.lag else each.head for number, each in status.partitions.items()}
            left = status.replaying + sum(max(0, head - done.get(number, 0)) for number, head in heads.items())
            if not left:
                return
            if left != left_before:
                left_before, moved_s = left, now_s()
            if now_s() - moved_s >= timeout_s:
                cause = "failed events wait for their retry" if status.waiting else "a member of its group holds events"
                raise DeadlineExceeded(
                    f"{self._member.title} has not advanced for {timeout_s:g} s, because {cause}: see the log of "
                    "its workers, or give a longer timeout"
                )
            while event := await self._settle_next(CATCH_UP_POLL_S):
                if event.position > heads[event.partition]:
                    self._settled[event.stream] = event.position
                    break
                moved_s = now_s()
            self._report()  # Otherwise the positions that the filter has skipped would wait for the next heartbeat.
