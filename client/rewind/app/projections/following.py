"""Following a subscription: each step takes the events that have arrived, and commits those that are ready."""

from collections.abc import Awaitable, Callable
from enum import Enum, auto

from rewind.app.base.runtimes import now_s, resolve
from rewind.app.base.store_access import AnySubscription, record_seen, stalled_partitions
from rewind.app.projections.backlogs import Backlog, ParallelBacklog
from rewind.app.projections.checkpoint_access import CheckpointAccess
from rewind.app.projections.checkpoints.positions import includes
from rewind.app.projections.errors import WentBackError
from rewind.app.projections.status import held_partitions
from rewind.app.projections.stopping import Stop
from rewind.core.base.seen import Seen

POLL_S = 0.1  # the longest delay in noticing `stop`, or a timer that has become due
POLL_EVENTS_MAX = 500  # Decoding this many holds an event loop for a few milliseconds.
REBUILD_CHECK_S = 1.0  # the longest delay in noticing a rebuild
PARALLEL_CHECK_S = 0.25  # the same for parallel runners, which should begin a rebuild together
HELD_BACK_S = 3.0  # A subscription that is catching up holds its last event back, usually for a second at most.

# Work between two batches, while the subscription is caught up. It returns whether more of it may be waiting.
IdleWork = Callable[[], Awaitable[bool]]


class Intake(Enum):
    """The state of the backlog after a poll."""

    FULL = auto()  # as many events as it takes, so more may be waiting in the subscription
    PARTIAL = auto()  # all that has arrived, but further events of the last append may still come
    COMPLETE = auto()  # all that has arrived, in whole appends


class Follower:
    """Moves the events of one subscription through one backlog. It keeps the last ones of each partition in `seen`."""

    def __init__(
        self, access: CheckpointAccess, backlog: Backlog, seen: dict[int, Seen], idle_work: IdleWork | None
    ) -> None:
        self._access, self._status = access, access.status
        self._backlog, self._seen, self._idle_work = backlog, seen, idle_work
        self._arrived_s = 0.0  # when events have last arrived
        self._check_s = 0.0  # when the next look for a rebuild is due

    async def follow(self, subscription: AnySubscription, stop: Stop) -> None:
        """Apply events as they come, until the stop. Close the subscription in any case."""
        try:
            self._access.shared_poll.runner_at, timeout_s = self._backlog.start, POLL_S
            while not stop.is_requested:
                await self._poll(subscription, timeout_s)
                timeout_s = 0 if await self._work(subscription) else POLL_S
        finally:
            self._access.shared_poll.runner_at, self._status.stalled, self._status.held = None, (), ()
            record_seen(subscription, self._seen)
            await resolve(subscription.close())

    async def _poll(self, subscription: AnySubscription, timeout_s: float) -> None:
        """Add the events that have arrived, as far as the backlog has room."""
        backlog, has_arrived = self._backlog, False
        if not backlog.room:
            await self._access.runtime.sleep(timeout_s)
        while backlog.room and (
            more := await resolve(subscription.poll(min(POLL_EVENTS_MAX, backlog.room), timeout_s))
        ):
            backlog.add(more)
            has_arrived, timeout_s = True, 0
            if len(more) == POLL_EVENTS_MAX and backlog.room:
                await self._access.runtime.sleep(0)  # Other tasks run while a large batch is collected.
        if has_arrived:
            self._arrived_s = now_s()

    async def _work(self, subscription: AnySubscription) -> bool:
        """Do what a poll has made possible, and return whether more can be done without waiting for events."""
        backlog, before = self._backlog, self._backlog.start
        is_caught_up, self._status.stalled = subscription.caught_up, stalled_partitions(subscription)
        has_more = await self._commit(subscription, self._intake(is_caught_up=is_caught_up))
        if is_caught_up and self._idle_work:
            has_more = await self._idle_work() or has_more
        if (before and backlog.start != before) or (is_caught_up and not backlog):
            self._status.note_progress()
        self._status.note_checkpoint(backlog.start)
        return has_more

    def _intake(self, *, is_caught_up: bool) -> Intake:
        if not self._backlog.room:
            return Intake.FULL
        if is_caught_up or not self._backlog or now_s() > self._arrived_s + HELD_BACK_S:
            return Intake.COMPLETE
        return Intake.PARTIAL

    async def _commit(self, subscription: AnySubscription, intake: Intake) -> bool:
        """Commit what is ready, if the subscription has advanced. Return whether more may be ready at once."""
        backlog = self._backlog
        if (end := subscription.checkpoint) == backlog.start:
            await self._look_for_rebuild()
        else:
            record_seen(subscription, self._seen)
            await backlog.commit(end, self._seen, is_complete=intake is Intake.COMPLETE)
            self._status.held = held_partitions(backlog)
            if backlog.is_busy:
                return True
        # The last events of a full batch are not committed yet, so they must not wait for further ones.
        return intake is Intake.FULL and bool(backlog.room)

    async def _look_for_rebuild(self) -> None:
        """Read the checkpoint from time to time, because without a commit nothing else shows a rebuild."""
        if now_s() < self._check_s:
            return
        with self._status.timed():
            if not includes(await self._access.checkpoint.read(), self._backlog.start):
                raise WentBackError
        await self._access.checkpoint.purge()
        self._check_s = now_s() + (PARALLEL_CHECK_S if isinstance(self._backlog, ParallelBacklog) else REBUILD_CHECK_S)
