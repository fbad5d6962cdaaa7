"""The loop of a reactor or an effect worker: it takes events from a consumer group, acts on them, and acknowledges."""

import logging
import math
from collections import Counter
from collections.abc import AsyncIterator, Iterable, Mapping
from contextlib import asynccontextmanager
from copy import copy
from functools import partial
from typing import Any, NamedTuple, Self

from rewind.app.base.failures import PERMANENT, is_at_limit, is_outage, retry_pause_s
from rewind.app.base.interrupts import raise_if_interrupt
from rewind.app.base.logs import describe, log
from rewind.app.base.runtimes import now_s, resolve
from rewind.app.base.spans import in_span
from rewind.app.codec import Codec, Erased
from rewind.app.projections.runner import STALL_S, positions_of, present_checkpoint
from rewind.app.reactors.actions import Action
from rewind.app.reactors.declared_types import DeclaredTypes, OtherVersionsEvent
from rewind.arguments import check_flag, check_group, check_max_attempts, check_prefix, check_timeout
from rewind.blocking.group import postpone
from rewind.calls.calls import After
from rewind.core.feed import NOW, Now
from rewind.errors import Closed, DeadlineExceeded, InvalidArgument, RewindError, Unavailable
from rewind.events import Event
from rewind_cluster.protocol.group_messages import Wanted

POLL_S = 0.1  # the longest delay in noticing `stop`
CATCH_UP_POLL_S = 0.02  # a fifth of the time in which acknowledgements reach the cluster
DELIVERY_WAIT_S = 0.5  # If a stored event has not come after this long, another member may have it.
OUTAGE_PAUSE_S = 1.0  # the delay in noticing that an outage has ended, or that a context's limit was raised
REPORT_S = 30.0  # how often to log that events wait for another version, or for a context's limit
CLAIM_WAIT_S = 5.0  # A healthy cluster answers a new group's claims within milliseconds.


class Membership(NamedTuple):
    """The arguments of `Store.group`."""

    after: After | Now
    prefix: str
    max_attempts: int
    skip_expired: bool


class GroupWorker:
    """One member of a consumer group."""

    def __init__(
        self, name: str, codec: Codec[Any], action: Action, membership: Membership, skip_unknown: bool
    ) -> None:
        if not isinstance(codec, Codec):
            raise InvalidArgument("codec is not a Codec: give the one of the source streams")
        check_prefix(membership.prefix)
        check_max_attempts(membership.max_attempts)
        self.name = check_group(name)
        self.failure: Exception | None = None
        self.is_stopping = False
        self._title = f"{action.kind} {self.name!r}"
        self._action, self._runtime = action, action.runtime
        self._codec = codec
        self._membership = membership
        self._skip_unknown = check_flag("skip_unknown", skip_unknown)
        self._types = DeclaredTypes(self._runtime, self.name, codec)
        self._report_s: dict[str, float] = {}  # when to log again that events wait: by their type, or "" for a limit
        self._batch_events = action.batch_events
        self._group: Any = None
        self._failures: dict[tuple[int, str], Exception] = {}  # of the events that wait for a retry, by their streams
        self._is_in_caller = False  # whether it is a copy that works only while it is asked to catch up
        self._settled = Counter[str]()  # for `reach`, the last settled position of a stream
        self._batch_began_s = math.inf  # finite only during a batch

    @property
    def error(self) -> Exception | None:
        """A batch that stands still, or else the last failure. The worker itself is blocked in that batch."""
        if (open_s := now_s() - self._batch_began_s) < STALL_S or (self.failure and is_outage(self.failure)):
            return self.failure
        return Unavailable(f"{self._title} has been in one batch for {open_s:.0f} s: all streams wait for a slow call")

    async def check(self) -> None:
        """Join the group. With `NOW` that cannot be left to `run`, which would miss what is appended meanwhile."""
        try:
            await self._join()
        except RewindError as error:
            if self._membership.after is NOW or not is_outage(error):
                raise

    async def run(self) -> None:
        """Work until `is_stopping` or a permanent error."""
        try:
            while not self.is_stopping:
                await (self._work() if self._group else self._try_to_join())
        except Exception as error:
            self.failure = error
            level = logging.INFO if isinstance(error, Closed) else logging.ERROR
            log.log(level, "%s ends: %s", self._title, describe(error))
            raise
        finally:
            await self._leave()

    async def catch_up(self, timeout_s: float) -> None:
        """Return when the group has settled all events that exist now. Unless `run` is at work, join it meanwhile."""
        check_timeout(timeout_s)
        async with self.as_member() as member:
            await member.reach_present(timeout_s)

    @asynccontextmanager
    async def as_member(self) -> AsyncIterator[Self]:
        """Yield this worker if `run` is at work. Otherwise yield a copy in the group, because `run` may yet begin."""
        if self._group and not self.is_stopping:
            yield self
            return
        member = copy(self)
        vars(member).update(_group=None, _failures={}, _settled=Counter(), _is_in_caller=True)
        await member._join()  # noqa: SLF001 - of this class
        try:
            yield member
        finally:
            await member._leave()  # noqa: SLF001

    async def reach(self, events: Iterable[Event], timeout_s: float) -> None:
        """Return when a member has settled some new events. If it gets them all, it waits for no report."""
        for event in events:
            while event.stream.startswith(self._membership.prefix) and self._settled[event.stream] < event.position:
                if not (settled := await self._settle_next(DELIVERY_WAIT_S)):
                    return await self.reach_present(timeout_s)
                self._settled[settled.stream] = settled.position
        return None

    async def reach_present(self, timeout_s: float) -> None:
        """Return when the cluster knows that the group has settled all events that exist now."""
        heads = positions_of(await present_checkpoint(self._runtime))
        left_before, moved_s = 0, now_s()
        while True:
            status = await resolve(self._runtime.store.group_status(self.name))
            done = {number: each.checkpoint if each.lag else each.head for number, each in status.partitions.items()}
            left = status.replaying + sum(max(0, head - done.get(number, 0)) for number, head in heads.items())
            if not left:
                return
            if left != left_before:
                left_before, moved_s = left, now_s()
            if now_s() - moved_s >= timeout_s:
                cause = "failed events wait for their retry" if status.waiting else "a member of its group holds events"
                raise DeadlineExceeded(
                    f"{self._title} has not advanced for {timeout_s:g} s, because {cause}: see the log of "
                    "its workers, or give a longer timeout"
                )
            while event := await self._settle_next(CATCH_UP_POLL_S):
                if event.position > heads[event.partition]:
                    self._settled[event.stream] = event.position
                    break
                moved_s = now_s()
            if self._is_in_caller:  # Filtered positions would wait for the next heartbeat.
                self._group._deliveries.report_now()  # noqa: SLF001 - no public call reports

    async def _settle_next(self, wait_s: float) -> Event | None:
        """React to one event in the caller's thread, which may have a test's transaction. A failure is no attempt."""
        if not self._is_in_caller:  # `run` does that.
            if self.failure:
                raise self.failure
            await self._runtime.sleep(CATCH_UP_POLL_S)
            return None
        if not (deliveries := await resolve(self._group.poll(1, wait_s))):
            return None
        event: Event = deliveries[0].event
        try:
            await self._handle(deliveries[0], await self._types.obstacles([event]))
        except Exception as error:
            postpone(deliveries[0], 0)
            self._note_cause(error, event)
            raise
        return event

    async def _try_to_join(self) -> None:
        try:
            await self._join()
        except RewindError as error:
            if not is_outage(error):
                raise
            self.failure = error
            log.error("%s will try again to join its group: %s", self._title, error)
            await self._runtime.sleep(OUTAGE_PAUSE_S)

    async def _join(self) -> None:
        if self._group:
            return
        await self._check_members()
        await self._types.declare_own()
        self._group = await resolve(self._runtime.store.group(self.name, **self._membership._asdict()))
        try:
            # The first claim stores where a partition starts. Without it, the next process would take a later `NOW`.
            end_s = now_s() + CLAIM_WAIT_S
            while not await self._check_members() and now_s() < end_s:  # Another may have joined at the same time.
                await self._runtime.sleep(POLL_S / 10)
        except BaseException:
            await self._leave()
            raise

    async def _check_members(self) -> bool:
        """Refuse to share a group with another filter. Return whether the group has begun in all its partitions."""
        try:
            status = await resolve(self._runtime.store.group_status(self.name))
        except InvalidArgument:  # There is no such group yet.
            return False
        own = str(Wanted(None, self._membership.prefix))
        for member in status.members:
            if member.wanted not in ("", own):
                raise InvalidArgument(
                    f"{self._title} wants {own}, but {member.label} in its group wants {member.wanted}, so "
                    "each would skip events of the other: give this one another name, or stop that member first"
                )
        assigned = {partition for member in status.members for partition in member.assigned}
        return bool(assigned) and assigned <= status.partitions.keys()

    async def _leave(self) -> None:
        group, self._group, self._batch_began_s = self._group, None, math.inf
        self._failures.clear()
        if group:
            await resolve(group.close())

    async def _work(self) -> None:
        if deliveries := await resolve(self._group.poll(self._batch_events, POLL_S)):
            settle = partial(self._settle, await self._types.obstacles(each.event for each in deliveries))
            self._batch_began_s = now_s()
            errors = await self._runtime.map(settle, deliveries)
            self._batch_began_s = math.inf
            for delivery, error in zip(deliveries, errors, strict=True):
                source = delivery.event.partition, delivery.event.stream
                self._failures.pop(source, None)
                if error:
                    self._failures[source] = error
            # At a limit, one event after each pause shows when there is room. Batches then grow with each success.
            grown = min(2 * self._batch_events, self._action.batch_events)
            self._batch_events = 1 if any(map(is_at_limit, errors)) else grown
        if self._failures:
            own = self._group.partitions
            self._failures = {source: error for source, error in self._failures.items() if source[0] in own}
        self.failure = next(reversed(self._failures.values()), None)
        if deliveries and self._batch_events == 1:
            await self._runtime.sleep(OUTAGE_PAUSE_S)

    async def _settle(self, obstacles: Mapping[Event, Exception], delivery: Any) -> Exception | None:
        """React to an event and settle it. Return the error for which it will come again."""
        if self.is_stopping:  # During an outage, a stop would otherwise wait for the timeouts of a whole batch.
            return None
        try:
            await self._handle(delivery, obstacles)
        except PERMANENT:  # The store has failed, and not this event.
            postpone(delivery, 0)
            raise
        except Exception as error:  # noqa: BLE001 - logged and retried
            raise_if_interrupt(error)
            return self._fail(delivery, error)
        return None

    async def _handle(self, delivery: Any, obstacles: Mapping[Event, Exception]) -> None:
        event = delivery.event
        if obstacles and event in obstacles:
            raise obstacles[event]
        value = None if self._skip_unknown and self._types.is_unknown(event) else self._codec.decode(event)
        if type(value) is Erased and not self._codec.accepts_erased:
            self._park(delivery, "it is erased: add Erased to the codec's union to react to such events")
            return
        if value is not None:
            await in_span(self._runtime, event, self._action.run(value, event))
        delivery.ack()

    def _fail(self, delivery: Any, error: Exception) -> Exception | None:
        event = delivery.event
        if isinstance(error, OtherVersionsEvent) or is_at_limit(error):
            postpone(delivery, pause_s := OUTAGE_PAUSE_S)
            subject = "" if is_at_limit(error) else event.type
            if now_s() < self._report_s.get(subject, 0):
                return error
            self._report_s[subject] = now_s() + REPORT_S
        elif is_outage(error):
            postpone(delivery, pause_s := OUTAGE_PAUSE_S)
        elif delivery.attempt < self._membership.max_attempts:
            delivery.nack(pause_s := retry_pause_s(delivery.attempt - 1))
        else:
            self._park(delivery, f"attempt {delivery.attempt} failed with {describe(error)}")
            return None
        text = "%s will try event %d of stream %r again in %d s: %s"
        log.error(text, self._title, event.version, event.stream, pause_s, describe(error))
        self._note_cause(error, event)
        return error

    def _note_cause(self, error: Exception, event: Event) -> None:
        error.add_note(f"{self._title} failed at event {event.version} of stream {event.stream!r}")

    def _park(self, delivery: Any, reason: str) -> None:
        event = delivery.event
        log.error("%s parks event %d of stream %r: %s", self._title, event.version, event.stream, reason)
        delivery.park(reason.partition("\n")[0])
