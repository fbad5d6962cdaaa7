"""Consumer group membership in the core: assignment, claiming and releasing of partitions.

A member sends a heartbeat (it *attends*) to the group's coordinator every second, and gets its assignment. It claims
each assigned partition at that partition's leader, retrying until the previous owner releases it or expires. For a
revoked partition it stops delivering, waits briefly for the events that the application holds, reports their outcomes,
and releases the claim.

A member fails only on an error that every node would return. It logs other failures if they persist.
"""

import logging
from collections.abc import Callable
from functools import partial

from rewind.core.feed import Batch, SubscriptionState
from rewind.core.groups import requests
from rewind.core.groups.claim import ClaimTerms, Granted, HeldEvent, PartitionClaim
from rewind.core.groups.deliveries import Deliveries
from rewind.core.groups.requests import MemberSpec, SettleResult
from rewind.core.requests import FINAL_ERRORS, Request
from rewind.core.retrying import WARN_AGAIN_US, FailureLog
from rewind.core.subscriptions import Subscriptions
from rewind.errors import RewindError
from rewind_cluster.client_messages import Code
from rewind_cluster.group_messages import GROUP_HEARTBEAT_US, Backlog
from rewind_cluster.ranges import AllIs

REVOKE_TIMEOUT_US = 5_000_000  # for the application to settle its events when a partition is revoked
AGAIN_US = 200_000  # retry delay after a failure; up to twice that for a claim that another member holds
FULL_US = 30_000_000  # a full window in which nothing is settled for so long is worth a warning
REPLAYS_MAX = 16  # parked events that are read or in hand at once, of one partition
READS_MAX = 4  # of evicted events at once, of one partition: each answer has a megabyte, or one append
READ_TIMEOUT_US = 5_000_000
PASSING_CODES = frozenset({Code.FENCED, Code.HELD})  # they end a request, and not the member

logger = logging.getLogger("rewind.client")


class LocalMember:
    """One member. `submit` begins a request. Everything here runs on the core's thread."""

    def __init__(
        self,
        spec: MemberSpec,
        deliveries: Deliveries,
        subscriptions: Subscriptions,
        random: Callable[[], float],
        submit: Callable[[Request, int], None],
    ) -> None:
        self.due_us = 0
        self.gone = False  # it has left or failed
        self.group = spec.group
        self.deliveries = deliveries
        self._spec = spec
        self._subscriptions = subscriptions
        self._random = random
        self._submit = submit
        self._what = f"group {spec.group!r}"
        self._assigned: frozenset[int] = frozenset()
        self._claiming: dict[int, int] = {}  # partitions that are asked for; since when
        self._claim_after_us: dict[int, int] = {}
        self._claim_subscriptions: dict[PartitionClaim, SubscriptionState] = {}
        self._pending: dict[Request, Callable[[Request], None]] = {}
        self._read_after_us = 0  # a read of evicted events has failed, and the next should not begin earlier
        self._attending = False
        self._attend_us = 0
        self.leaving = False
        self._failure_log = FailureLog(self._what, self._log)
        self._records: list[tuple[int, str, tuple[object, ...]]] = []
        self._warn_unlike_us = 0  # when to warn (again) about members with different filters
        deliveries.touched = self._touch

    def _log(self, level: int, text: str, *values: object) -> None:
        """Log once the lock is released: a handler may block, and the application's calls need the lock."""
        self._records.append((level, text, values))

    def _flush_log(self) -> None:
        records, self._records = self._records, []
        for level, text, values in records:
            logger.log(level, text, *values)

    def _touch(self, _: int) -> None:
        self.due_us = 0

    @property
    def is_forgotten(self) -> bool:
        """Whether it is gone and has no request pending."""
        return self.gone and not self._pending

    def tick(self, now_us: int) -> None:
        """Do what is due."""
        with self.deliveries.lock:
            for held in list(self.deliveries.claims.values()):
                self._tend(held, now_us)
            self._claim_assigned(now_us)
            self._attend(now_us)
            self._failure_log.warn_overdue(now_us)
            due = [held.scheduled_us for held in self.deliveries.claims.values()]
            due += [due_us for due_us in self._claim_after_us.values() if due_us > now_us]
            if self._may_attend:
                due.append(self._attend_us)
            self.due_us = min(due, default=now_us + GROUP_HEARTBEAT_US)
        self._flush_log()

    def leave(self, now_us: int) -> None:
        """Release all claims, without waiting for unsettled deliveries, and then leave the group."""
        self.leaving = True
        self._assigned = frozenset()
        self._attend_us = now_us
        self.due_us = 0

    def end(self, error: RewindError | None) -> None:
        """End at once, dropping unreported outcomes."""
        with self.deliveries.lock:
            self.gone = True
            for held in list(self.deliveries.claims.values()):
                self._drop(held)
            self.deliveries.left = True
        self.deliveries.end(error)

    def answered(self, request: Request) -> bool:
        """Handle a completed request, and return whether it belonged to this member."""
        accept = self._pending.pop(request, None)
        if accept is None or self.gone:
            return accept is not None
        final = None if request.error is None or request.last_refusal is None else request.last_refusal.code
        is_ours = request.answer is not AllIs  # a parked event that cannot be read ends nothing
        if is_ours and final in FINAL_ERRORS and final not in PASSING_CODES:
            self.end(request.error)
        else:
            with self.deliveries.lock:
                accept(request)
            self._flush_log()
        self.due_us = 0
        return True

    def _begin(self, request: Request, accept: Callable[[Request], None], now_us: int) -> None:
        self._pending[request] = accept
        self._submit(request, now_us)

    def _failed(self, what: str, partition: int, request: Request) -> None:
        self._failure_log.record_failure(what, partition, str(request.error), request.sent_us or request.deadline_us)

    # ── heartbeats ──────────────────────────────────────────────────────────────────────────────────────────────────

    @property
    def _may_attend(self) -> bool:
        return not self._attending and not (self.leaving and (self.deliveries.claims or self._claiming))

    def _attend(self, now_us: int) -> None:
        if not self._may_attend or now_us < self._attend_us:
            return
        self._attending = True
        holds = sorted({*self.deliveries.claims, *self._claiming})
        self._attend_us = now_us + GROUP_HEARTBEAT_US
        request = requests.attend(self._spec, holds, leaving=self.leaving)
        self._begin(request, partial(self._attended, self.leaving), now_us)

    def _attended(self, leaving: bool, request: Request) -> None:
        self._attending = False
        if request.error is not None:
            self._failed("attending at", self._spec.coordinator, request)
            self._attend_us = request.sent_us + AGAIN_US
        else:
            self._failure_log.record_success("attending at", self._spec.coordinator, request.sent_us)
        if leaving:
            self.gone = True
            self.deliveries.left = True
            self.deliveries.changed()
        elif request.error is None and not self.leaving:
            self._compare(request.result.unlike, request.sent_us)
            assigned = request.result.partitions & self._spec.starts.keys()
            for number in self._assigned - assigned:
                self._failure_log.forget(number)
            self._assigned = assigned
            if not self.deliveries.is_registered:
                self.deliveries.is_registered = True
                self.deliveries.changed()

    def _compare(self, unlike: str, now_us: int) -> None:
        """Log a warning if another member has a different filter."""
        if unlike and now_us >= self._warn_unlike_us:
            self._warn_unlike_us = now_us + WARN_AGAIN_US
            self._log(
                logging.WARNING,
                "%s: its members want different events: this one wants %s, but %s; what a member does not want it "
                "passes over for all, so partitions go to those that want all that any wants, if there are such: give "
                "all members the same types and prefix",
                self._what, self._spec.wants, unlike,
            )  # fmt: skip

    # ── claiming ────────────────────────────────────────────────────────────────────────────────────────────────────

    def _claim_assigned(self, now_us: int) -> None:
        for number in self._assigned - self.deliveries.claims.keys() - self._claiming.keys():
            if now_us >= self._claim_after_us.get(number, 0):
                self._claiming[number] = now_us
                self._begin(requests.claim(self._spec, number), partial(self._claimed, number), now_us)

    def _claimed(self, number: int, request: Request) -> None:
        asked_us = self._claiming.pop(number)
        if request.error is None:
            self._failure_log.record_success("claiming", number, request.sent_us)
            self._claim_after_us.pop(number, None)
            self._granted(number, request.result, asked_us)
            return
        self._claim_after_us[number] = request.sent_us + int(AGAIN_US * (1 + self._random()))
        if number in self._assigned:
            self._failure_log.record_failure("claiming", number, str(request.error), asked_us)

    def _granted(self, number: int, granted: Granted, asked_us: int) -> None:
        self._log(logging.INFO, "%s: has partition %d from position %d on", self._what, number, granted.checkpoint)
        terms = ClaimTerms(self._spec.max_attempts, self._spec.window, asked_us, self.deliveries.clock())
        self.deliveries.claims[number] = PartitionClaim(number, granted, terms, self._on_consumed)

    def _on_consumed(self, batch: Batch) -> None:
        self.deliveries.run_in_core(partial(self._subscriptions.consumed, batch))

    # ── tending to claims ───────────────────────────────────────────────────────────────────────────────────────────

    def _tend(self, held: PartitionClaim, now_us: int) -> None:
        if held.stop_by_us is None and held.partition not in self._assigned:
            held.stop(now_us if self.leaving else now_us + REVOKE_TIMEOUT_US, now_us)
        if held.stop_by_us is not None:
            self._unfollow(held)
        else:
            self._follow(held, now_us)
            self._replay(held, now_us)
            self._check_full(held, now_us)
        if held.tick(now_us):
            self.deliveries.mark(held)
        self._read_evicted(held, now_us)
        if held.reporting.in_flight is None and held.due_us() <= now_us:
            self._settle(held, now_us)
        held.scheduled_us = held.due_us()

    def _follow(self, held: PartitionClaim, now_us: int) -> None:
        if held not in self._claim_subscriptions:
            subscription = SubscriptionState(
                self._spec.origin, {held.partition: held.checkpoint}, self._spec.event_filter, len(self._spec.starts)
            )
            subscription.consumer = _ClaimConsumer(self, held)
            self._claim_subscriptions[held] = subscription
            self._subscriptions.add(subscription, now_us)

    def _unfollow(self, held: PartitionClaim) -> None:
        subscription = self._claim_subscriptions.pop(held, None)
        if subscription is not None:
            self._subscriptions.remove(subscription, 0)

    def _drop(self, held: PartitionClaim) -> None:
        self._unfollow(held)
        self.deliveries.drop(held)
        self._failure_log.forget(held.partition)

    def _check_full(self, held: PartitionClaim, now_us: int) -> None:
        what = "handing out events of"
        if held.full_since_us and now_us - held.full_since_us >= FULL_US:
            self._failure_log.record_failure(what, held.partition, held.describe_queues(), held.full_since_us)
        else:
            self._failure_log.record_success(what, held.partition, now_us)

    def _settle(self, held: PartitionClaim, now_us: int) -> None:
        report = held.begin_report(now_us)
        if held.release_due_us <= now_us and not held.reporting.has_news:
            held.releasing = held.lost = True
        request = requests.settle(self._spec, held, report, release=held.releasing)
        self._begin(request, partial(self._settled, held), now_us)

    def _settled(self, held: PartitionClaim, request: Request) -> None:
        if self.deliveries.claims.get(held.partition) is not held:
            return
        held.in_doubt = request.error is not None and (held.in_doubt or request.unanswered > 0)
        if request.error is None:
            self._failure_log.record_success("settling", held.partition, request.sent_us)
            self._confirmed(held, request.result, request.sent_us)
        elif request.last_refusal is not None and request.last_refusal.code == Code.FENCED:
            self._log(logging.INFO, "%s: lost partition %d: %s", self._what, held.partition, request.last_refusal.text)
            held.reporting.confirmed()  # only to clear it: this attempt was refused as a whole
            self._drop(held)
        else:
            held.reporting.put_back(request.sent_us + AGAIN_US)
            self._failed("settling", held.partition, request)

    def _confirmed(self, held: PartitionClaim, settled: SettleResult, asked_us: int) -> None:
        held.renew(asked_us)
        if held.releasing:
            self._log(logging.INFO, "%s: released partition %d", self._what, held.partition)
            self._drop(held)
            return
        held.observe_level(settled.level, asked_us)
        for refused in held.confirmed(settled.unparked, settled.replays, asked_us):
            self._log(
                logging.WARNING,
                "%s: no room to park position %d of partition %d (%s), so its stream waits; replay or discard some",
                self._what, refused.position, held.partition, refused.reason,
            )  # fmt: skip
        self.deliveries.mark(held)

    # ── evicted events ──────────────────────────────────────────────────────────────────────────────────────────────

    def _read_evicted(self, held: PartitionClaim, now_us: int) -> None:
        held.wants_reads = False
        if held.stop_by_us is not None or now_us < self._read_after_us:
            return
        for each in held.to_read()[: READS_MAX - len(held.reading)]:
            if isinstance(each, HeldEvent):
                held.reading.add(each.event.stream)
                request = requests.read_event(self._spec.origin, held.partition, each.position, READ_TIMEOUT_US)
            else:
                held.reading.add(each.stream)
                request = requests.read_backlog(self._spec.origin, held.partition, each, READ_TIMEOUT_US)
            self._begin(request, partial(self._evicted_read, held, each), now_us)

    def _evicted_read(self, held: PartitionClaim, wanted: HeldEvent | Backlog, request: Request) -> None:
        held.reading.discard(wanted.event.stream if isinstance(wanted, HeldEvent) else wanted.stream)
        if held.lost:
            return
        what, now_us = "reading waiting events of", self.deliveries.clock()
        if request.error is not None:
            self._failed(what, held.partition, request)
            self._read_after_us = now_us + AGAIN_US
            return
        self._failure_log.record_success(what, held.partition, now_us)
        if isinstance(wanted, HeldEvent):
            held.put_data(wanted, request.result, now_us)
        else:
            held.put_backlog(request.result, self._spec.event_filter, now_us)
        self.deliveries.mark(held)

    # ── replays ─────────────────────────────────────────────────────────────────────────────────────────────────────

    def _replay(self, held: PartitionClaim, now_us: int) -> None:
        for position in sorted(held.replays)[: REPLAYS_MAX - len(held.replaying)]:
            held.replays.discard(position)
            held.replaying.add(position)
            request = requests.read_event(self._spec.origin, held.partition, position, READ_TIMEOUT_US)
            self._begin(request, partial(self._read_replay, held, position), now_us)

    def _read_replay(self, held: PartitionClaim, position: int, request: Request) -> None:
        if held.lost:
            return
        if request.error is not None:
            self._failed("reading parked events of", held.partition, request)
            held.replaying.discard(position)  # the next answer to a report asks for it again
        else:
            self._failure_log.record_success("reading parked events of", held.partition, request.sent_us)
            held.put_replay(request.result, request.sent_us)
            self.deliveries.mark(held)


class _ClaimConsumer:
    """The consumer of a claim's feed."""

    def __init__(self, member: LocalMember, claim: PartitionClaim) -> None:
        self._member = member
        self._claim = claim

    def put(self, batch: Batch) -> None:
        """Queue a range."""
        self._member.deliveries.put(self._claim, batch)

    def end(self, error: RewindError | None) -> None:
        """Fail the member: if no node will serve this partition, none will serve the others."""
        if error is not None:
            self._member.end(error)


class Groups:
    """The members of a core. `submit` begins a request."""

    def __init__(
        self, subscriptions: Subscriptions, random: Callable[[], float], submit: Callable[[Request, int], None]
    ) -> None:
        self._subscriptions = subscriptions
        self._random = random
        self._submit = submit
        self.members: dict[Deliveries, LocalMember] = {}

    def join(self, spec: MemberSpec, deliveries: Deliveries, _: int) -> None:
        """Become a member of a group."""
        self.members[deliveries] = LocalMember(spec, deliveries, self._subscriptions, self._random, self._submit)

    def leave(self, deliveries: Deliveries, now_us: int) -> None:
        """Start leaving the group. `deliveries` is notified when that is done."""
        member = self.members.get(deliveries)
        if member is not None:
            member.leave(now_us)

    def abandon(self, deliveries: Deliveries, now_us: int) -> None:
        """Start leaving because the application no longer references the member or any of its events.

        Unsettled deliveries were dropped without an outcome, for example by an exception that was caught further out.
        """
        member = self.members.get(deliveries)
        if member is not None and not member.leaving:
            deliveries.suspect("no word of it")
            member.leave(now_us)

    def forget(self, deliveries: Deliveries, _: int) -> None:
        """Leave at once, dropping unreported outcomes. The cluster detects that by itself."""
        member = self.members.get(deliveries)
        if member is not None:
            member.end(None)

    def end_all(self, error: Callable[[str], RewindError]) -> None:
        """Fail all members. `error` makes the exception from a description."""
        for member in self.members.values():
            member.end(error(f"group {member.group!r}"))

    def tick(self, now_us: int) -> None:
        """Do what is due."""
        for deliveries, member in list(self.members.items()):
            if member.is_forgotten:
                del self.members[deliveries]
            elif not member.gone and member.due_us <= now_us:
                member.tick(now_us)

    def next_tick_us(self) -> int | None:
        """Return when `tick` is due."""
        return min((member.due_us for member in self.members.values() if not member.gone), default=None)

    def answered(self, request: Request) -> bool:
        """Handle a completed request, and return whether it belonged to a member."""
        return any(member.answered(request) for member in self.members.values())
