"""The route `/v1/poll`. One request answers earlier deliveries, and waits for new ones.

A request is checked in full before any of its answers is applied. Events whose page does not reach the worker are taken
back at once, without a failed attempt.
"""

import asyncio
import math
import time
from contextlib import suppress

from msgspec import Raw
from starlette.requests import ClientDisconnect, Request

from rewind.aio.store import AsyncStore
from rewind.arguments import check_group
from rewind.core.groups.claim import HeldEvent
from rewind.engine.clock import now_us, time_limit_s
from rewind.errors import EventsLost, InvalidArgument, Overloaded, Unavailable
from rewind.gateway.bodies import parse_body
from rewind.gateway.event_json import encode
from rewind.gateway.last_seen import LastSeen
from rewind.gateway.limits import Limits, Quota
from rewind.gateway.pages import Page
from rewind.gateway.polls.leases import Leases, Scope
from rewind.gateway.polls.membership import LEASE_MAX_S, Membership
from rewind.gateway.polls.receipts import PAGE_EVENTS_MAX, Answers
from rewind.gateway.queries import Query
from rewind.gateway.stores import Caller, Stores
from rewind.gateway.subscribing import Subscribers, disconnected, until_first_ends
from rewind_cluster.protocol.group_messages import ATTEMPTS_MAX

PATH = "/v1/poll"
PARAMETERS = (
    "group",
    "limit",
    "wait",
    "lease",
    "max_attempts",
    "after",
    "type",
    "prefix",
    "skip_expired",
    "base64",
    "seen",
)
WAIT_MAX_S = 50  # Proxies usually give up after 60 s.
WAIT_MIN_S = 0.1  # An event may wait this long for the cluster to confirm the answer that came with the poll.
IDLE_S = 5.0  # A membership without polls and leases ends after this time.
LEAVE_S = 2.0  # It has this long to report its last outcomes.
TICK_S = 0.1


class Poll:
    """One request. Raises `InvalidArgument`. `receipts`: those of the events that it has taken."""

    def __init__(self, caller: Caller, query: Query, context: str, body: bytearray) -> None:
        self.caller = caller
        self.scope = Scope(caller, query.text("context", context), check_group(query.text("group")))
        self.limit = query.number("limit", 10, 0, PAGE_EVENTS_MAX)
        self.wait_s = query.number("wait", 20, 0, WAIT_MAX_S)
        self.lease_s = query.number("lease", 30, 1, LEASE_MAX_S)
        self.extension_s = None if query.optional("lease") is None else self.lease_s
        # With a single attempt, a worker that dies would get all events of its page parked.
        self.max_attempts = query.number("max_attempts", 5, 2, ATTEMPTS_MAX)
        self.after, self.base64, self.skip_expired = query.after(), query.flag("base64"), query.flag("skip_expired")
        self.seen = query.optional("seen")
        event_filter = query.event_filter()
        self.types, self.prefix = frozenset(event_filter["types"] or ()), event_filter["prefix"]
        self.answers: Answers | None = parse_body(body, Answers)  # It is None once they are applied.
        self.has_answers = bool(self.answers.receipts())
        self.stale = Raw(b"[]")  # As JSON it is no larger than the body, which the quota has counted.
        self.unextended: list[str] = []  # The receipts of the running leases that it could not extend.
        self.receipts: list[str] = []
        self.page: Page | None = None

    @property
    def membership_key(self) -> object:
        """The settings that polls must have in common to share a membership."""
        return self.scope, self.types, self.prefix, self.max_attempts, self.skip_expired


class Polls:
    """The memberships and leases of a gateway. `watch` must be running."""

    def __init__(self, limits: Limits, stores: Stores, subscribers: Subscribers, stopping: asyncio.Event) -> None:
        self._limits = limits
        self._stores = stores
        self._subscribers = subscribers
        self._stopping = stopping
        self._leases = Leases()
        self._answers_end_s = 0.0  # A stopping gateway accepts answers until this time.
        self._memberships: dict[object, Membership] = {}
        self._leaving: set[asyncio.Task[None]] = set()
        # The other half of the requests is left for answers, appends and reads.
        self._waiting = Quota(limits.requests // 2, "too many polls are waiting; try again, or run more gateways")

    async def serve(self, store: AsyncStore, poll: Poll, request: Request) -> Page:
        """Apply a request's answers, and return its page. If that is not sent in full, call `take_back`."""
        if self._stopping.is_set() and not poll.has_answers:
            raise Unavailable("the gateway is shutting down; poll again")
        if poll.answers is not None:
            self._leases.receipts.check_gateway(poll.answers, time.monotonic())
        await LastSeen.parse(store, poll.seen).check(store)
        membership = await self._join(store, poll)
        self._answer(poll)
        if membership is not None and not self._stopping.is_set():
            try:
                await self._fill(store, poll, membership, request)
            finally:
                if membership.has_ended:
                    self._leave(poll.membership_key, membership)
        now_s = time.monotonic()
        last_s = self._answers_end_s if self._stopping.is_set() else math.inf
        expiring = {
            receipt: left_s
            for receipt, ends_s in self._leases.ends_s(poll.scope, poll.unextended, now_us()).items()
            if (left_s := round(min(ends_s, last_s) - now_s, 3)) > 0
        }
        page = poll.page or Page(store, base64=False)
        # A group goes back with its events, and skips none. With more partitions, the check would need all leaders.
        seen = membership.seen.fields(1) if membership is not None and poll.receipts else {}
        return page.finish(stale=poll.stale, **seen, **({"expiring": expiring} if expiring else {}))

    def take_back(self, poll: Poll) -> None:
        """Release the events of a page that the worker has not got."""
        self._leases.settle(poll.scope, Answers(release=poll.receipts))

    def _answer(self, poll: Poll) -> None:
        answers, poll.answers = poll.answers, None
        if answers is not None:
            extend = answers.extend or ()
            applied = self._leases.settle(poll.scope, answers)
            applied |= self._leases.extend(
                poll.scope, extend, poll.extension_s, time.monotonic(), is_stopping=self._stopping.is_set()
            )
            poll.unextended = list(self._leases.ends_s(poll.scope, set(extend) - applied, now_us()))
            poll.stale = Raw(encode([each for each in dict.fromkeys(answers.receipts()) if each not in applied]))

    async def _fill(self, store: AsyncStore, poll: Poll, membership: Membership, request: Request) -> None:
        def add(held: HeldEvent) -> bool:
            receipt = self._leases.grant(membership.source, held, poll.lease_s, time.monotonic())
            if receipt is None:
                return True
            poll.receipts.append(receipt)
            poll.page = poll.page or Page(store, base64=poll.base64)  # Its age counts from its first event.
            poll.page.add(held.event, b'"receipt":"%b","attempt":%d' % (receipt.encode(), held.attempts + 1))
            membership.seen.add(held.event)
            return poll.page.size < self._limits.page_bytes

        def fill() -> bool:
            membership.take(poll.limit, add)
            return bool(poll.receipts)

        membership.record_poll()
        if not membership.poll_count and fill():  # Earlier polls come first.
            return
        with self._waiting.share() as take:
            take(1)
            await until_first_ends(
                filling := asyncio.create_task(membership.wait(fill, max(poll.wait_s, WAIT_MIN_S))),
                hanging_up := asyncio.create_task(disconnected(request.receive)),
                asyncio.create_task(self._stopping.wait()),
            )
        if not filling.cancelled():
            filling.result()
        if not hanging_up.cancelled():
            raise ClientDisconnect
        if not poll.receipts and not self._stores.is_ready:
            raise Unavailable("no node answers; poll again")

    # ── memberships ─────────────────────────────────────────────────────────────────────────────────────────────────

    async def _join(self, store: AsyncStore, poll: Poll) -> Membership | None:
        """Return the membership that serves a request, or None if the request only answers."""
        key = poll.membership_key
        membership = self._memberships.get(key)
        takes_events = poll.limit > 0 and not self._stopping.is_set()
        if membership is None:
            membership = self._new_membership(store, poll)  # This checks the settings, even if it is not used.
            if takes_events:
                self._check_admissible(membership)
                self._memberships[key] = membership
        if not takes_events:
            return None
        try:
            await membership.join()
        except BaseException:
            self._leave(key, membership)
            raise
        return membership

    def _new_membership(self, store: AsyncStore, poll: Poll) -> Membership:
        group = store.group(
            poll.scope.group,
            max_attempts=poll.max_attempts,
            after=poll.after,
            types=sorted(poll.types) or None,
            prefix=poll.prefix,
            skip_expired=poll.skip_expired,
        )
        return Membership(group, poll.caller, poll.scope, poll.max_attempts, self._subscribers, LastSeen.parse(store))

    def _check_admissible(self, new: Membership) -> None:
        """Refuse a membership beyond the limit, and one that would skip events which another one wants."""
        if len(self._memberships) >= self._limits.stores:
            raise Overloaded(f"the gateway is in {self._limits.stores} other groups; try again, or raise its --stores")
        scope, wanted = new.source.scope, new.control.wanted
        for other in self._memberships.values():
            theirs, their_wanted = other.source.scope, other.control.wanted
            if (theirs.context, theirs.group) != (scope.context, scope.group) or other.has_ended:
                continue
            if wanted.covers(their_wanted) or their_wanted.covers(wanted):
                continue
            if theirs != scope and not other.source.deliveries.is_registered:  # That key may have no permission.
                raise Unavailable("another key is joining this group with another filter; poll again")
            raise InvalidArgument(
                f"this poll wants {wanted}, but other workers of its group want "
                f"{their_wanted if theirs == scope else 'other events'}, and what one leaves out is skipped for all; "
                f"give each filter a group of its own, or stop those workers and wait {IDLE_S:g} s"
            )

    def _leave(self, key: object, membership: Membership, timeout_s: float = LEAVE_S) -> None:
        if self._memberships.get(key) is membership:
            del self._memberships[key]
            task = asyncio.create_task(membership.leave(timeout_s))
            self._leaving.add(task)
            task.add_done_callback(self._leaving.discard)

    async def watch(self) -> None:
        """End the leases that have run out and the memberships that are idle or have failed, until cancelled."""
        while True:
            await asyncio.sleep(TICK_S)
            now_s = time.monotonic()
            self._leases.expire(now_s)
            for key, membership in list(self._memberships.items()):
                membership.update_accounts()
                if membership.poll_count or membership.source in self._leases.counts:
                    membership.used_s = now_s
                is_idle = membership.used_s < now_s - (0 if self._stopping.is_set() else IDLE_S)
                # The next membership would know nothing of lost events, so this one waits for a poll to tell.
                must_tell = isinstance(membership.control.deliveries.error, EventsLost)
                if is_idle or (membership.has_ended and not must_tell):
                    self._leave(key, membership)

    async def wait_for_answers(self, timeout_s: float) -> None:
        """Wait until no worker holds an event."""
        self._answers_end_s = time.monotonic() + timeout_s
        with suppress(TimeoutError):
            async with time_limit_s(timeout_s):
                while self._leases.counts:  # noqa: ASYNC110 - Any of many requests may end the wait.
                    await asyncio.sleep(TICK_S / 2)

    async def leave_groups(self, timeout_s: float) -> None:
        """End all memberships, so that other members continue at once."""
        for key, membership in list(self._memberships.items()):
            self._leave(key, membership, max(timeout_s, TICK_S))
        await asyncio.gather(*self._leaving)
