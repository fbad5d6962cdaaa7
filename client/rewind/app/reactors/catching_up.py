"""Catching up: how `catch_up` and `settle` get a reactor's or an effect worker's group to settle its events.

If the worker is running, the caller only waits for it. Otherwise the caller reacts to the events itself, one by one.
Either way, a failure is raised to the caller.
"""

from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Mapping

from rewind.app.base.runtimes import now_s, resolve
from rewind.app.reactors.member import Member
from rewind.errors import DeadlineExceeded
from rewind.events import Event

# A filter's progress wakes nobody, so the caller looks at growing intervals. After the longest, it asks the cluster.
FIRST_POLL_S, POLL_MAX_S = 0.0005, 0.01
DELIVERY_WAIT_S = 0.5  # If a stored event has not come after this long, another member may have it.


class CatchingUp:
    """One caller's wait for the group of `member`.

    `settle_next(wait_s)` returns an event that the caller has settled, or None after a short wait. `is_own`: the caller
    is that member. It then need not wait until its acknowledgements have reached the cluster, because leaving does.
    """

    def __init__(
        self, member: Member, settle_next: Callable[[float], Awaitable[Event | None]], *, is_own: bool
    ) -> None:
        self._member, self._runtime = member, member.runtime
        self._settle_next, self._is_own = settle_next, is_own
        self._settled = Counter[str]()  # by stream, the last position that the caller itself has settled

    async def reach(self, events: Iterable[Event], timeout_s: float) -> None:
        """Return when the group has settled these new events."""
        for event in events:
            while (
                event.stream.startswith(self._member.membership.prefix) and self._settled[event.stream] < event.position
            ):
                if not (settled := await self._settle_next(DELIVERY_WAIT_S)):
                    return await self.reach_present(timeout_s)
                self._settled[settled.stream] = settled.position
        return None

    async def reach_present(self, timeout_s: float) -> None:
        """Return when the group has settled all events that exist now."""
        heads = await self._runtime.heads(for_groups=True)
        left_before, moved_s = 0, now_s()
        while True:
            count = self._settled.total()
            if await self._settle_up_to(heads):
                return
            if group := self._member.group:
                group.report_now()  # Otherwise the status would lack the last acknowledgements and filtered positions.
            status = await resolve(self._runtime.store.group_status(self._member.name))
            done = {number: each.checkpoint if each.lag else each.head for number, each in status.partitions.items()}
            left = status.replaying + sum(max(0, head - done.get(number, 0)) for number, head in heads.items())
            if not left:
                return
            if left != left_before or count != self._settled.total():
                left_before, moved_s = left, now_s()
            if now_s() - moved_s >= timeout_s:
                cause = "failed events wait for their retry" if status.waiting else "a member of its group holds events"
                raise DeadlineExceeded(
                    f"{self._member.title} has not advanced for {timeout_s:g} s, because {cause}: see the log of "
                    "its workers, or give a longer timeout"
                )

    async def _settle_up_to(self, heads: Mapping[int, int]) -> bool:
        """Settle the events that come, and return whether the caller alone has settled all up to these positions."""
        group, wait_s = self._member.group if self._is_own else None, FIRST_POLL_S
        while not (group and group.has_settled(heads)):
            if event := await self._settle_next(wait_s):
                self._settled[event.stream] = event.position
                if event.position > heads[event.partition] and not (group and group.has_settled(heads)):
                    return False  # Other members may have the rest, and new events may never end.
            elif (wait_s := 2 * wait_s) > POLL_MAX_S:
                return False
        return True
