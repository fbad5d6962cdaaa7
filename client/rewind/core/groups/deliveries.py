"""The application's side of a group member: delivering events and recording their outcomes.

A member holds a claim on each of its partitions (`rewind.core.groups.claim`). The application *settles* each delivery
with an ack, a nack or a park.

Application threads and the core's thread share this state under one lock; an event loop needs none. Claims are served
round-robin, so that no partition starves another.

When an exception ends the member, the events that may have caused it get a degree of `Blame`. `CERTAIN` counts a failed
attempt, and the last attempt parks the event. `LIKELY` counts an attempt too, but never the last one. `SHARED` is for a
batch that failed as a whole, and counts none. Such events become *suspects*, and the next owner *isolates* them: it
delivers each of them alone. Reactors and effect workers take further events while others run. For them a suspect waits
for the calls in flight, and the next events wait for the suspect. Nothing waits for a call beyond its first five
seconds, so a call that hangs holds back only its own stream. Such a call may be charged for the crash of another.

After four seconds without contact, a member cannot know whether it still owns a partition. `ack`, `nack` and `park`
then wait for at most five seconds or the client's timeout, and return True if they still do not know. A group object
that is garbage-collected leaves the group.
"""

from collections.abc import Callable
from contextlib import AbstractContextManager
from itertools import chain

from rewind.core.feed import Batch
from rewind.core.groups.claim import ClaimState, HeldEvent, PartitionClaim
from rewind.core.groups.failures import Blame, DeliveryLike, Failure, describe, find_failures, is_failure
from rewind.core.groups.window import EventState
from rewind.errors import Closed, RewindError
from rewind_cluster.protocol.group_messages import GROUP_LEASE_US

# A settlement waits at most this long for confirmation, because the waiting thread itself may be what blocks it.
VERDICT_WAIT_US = GROUP_LEASE_US
# Joining waits only this long for the coordinator, because a program must be able to start while the cluster is down.
JOIN_WAIT_US = 750_000


class Deliveries:
    """The claims of a member, guarded by `lock`.

    `clock` returns the time. `changed` is called, with the lock held, to wake consumers. `run_in_core` schedules a
    callback on the core's thread, which passes it the time. `check` raises if the current thread must not settle
    events.

    `wait_until` is called with the lock held, and waits for a condition, which `changed` may signal. It may give up
    before the condition is true: an application thread must not wait forever, because it may hold a lock that the
    core's thread needs in a callback.

    `is_pooled`: the application takes further events while it works on others, and settles each by itself. A suspect
    then waits for the events in flight, and the next events wait for it. A partition's replays come one at a time, and
    take turns with its new events. These waits end once the awaited event has been in progress for `CALL_US`. So a
    crash can be blamed on the wrong event only while a call that is slower than that is running. Nothing wakes the
    application when a suspect stops waiting, or when other events stop waiting for a suspect, so a pool must poll.
    """

    def __init__(
        self,
        lock: AbstractContextManager[object],
        clock: Callable[[], int],
        changed: Callable[[], None],
        run_in_core: Callable[[Callable[[int], None]], None],
        check: Callable[[], None],
        wait_until: Callable[[Callable[[], bool]], object] = lambda _: None,
    ) -> None:
        self.lock = lock
        self.claims: dict[int, PartitionClaim] = {}  # keyed by partition
        self.is_pooled = False
        self.ended = False
        self.error: RewindError | None = None
        self.is_registered = False  # the group's coordinator has answered, so the cluster lists this member
        self.left = False  # everything is reported, and the claims are released or lost
        self.finalizer: object = None  # detects that the application no longer references the member
        self.clock = clock
        self.changed = changed
        self.run_in_core = run_in_core
        self._check = check
        self._wait_until = wait_until
        self.due_us = 0  # when the core will next process the member
        # The member sets this callback. It runs on the core's thread when a claim is due earlier than scheduled.
        self.on_due_earlier: Callable[[int], None] = lambda _: None
        self._schedule: dict[PartitionClaim, None] = {}  # the claims that may have an event to deliver, round-robin
        self._isolating: PartitionClaim | None = None  # While this claim isolates a suspect, no other delivers.
        self._suspect: HeldEvent | None = None  # in a pool, the last delivery if that was a suspect
        self._delivery_count = 0

    # ── for the application ─────────────────────────────────────────────────────────────────────────────────────────

    def take(self, consumer_id: int | None = None, *, in_batch: bool = False) -> HeldEvent | None:
        """Return the next event to deliver, or None while there is none. Call it with the lock held.

        `consumer_id`: the thread or task that gets the event. `in_batch`: the event would be added to a batch. A claim
        that delivers moves to the end of the schedule. A claim without events is removed from the schedule.
        """
        now_us, is_pool_busy = self.clock(), self._is_pool_busy if self.is_pooled else None
        if self._suspect and self._suspect.is_awaited(now_us):
            return None
        while not self.ended and (claim := self._next_claim(now_us)) is not None:
            held = claim.take(now_us, in_batch=in_batch, is_pool_busy=is_pool_busy)
            if claim.may_be_due_earlier:
                self._wake_core_if_due(claim)
                if claim.is_isolating(now_us):
                    self._isolating = claim
            if held is not None:
                self._schedule.pop(claim, None)
                self._schedule[claim] = None
                self._delivery_count += 1
                held.consumer_id, held.number, held.batch_size = consumer_id, self._delivery_count, 0
                self._suspect = held if self.is_pooled and held.suspect else None
                return held
            if self.is_pooled and claim.next_is_suspect and self._is_pool_busy():
                break
            if claim is self._isolating or (
                claim.next_goes_alone if in_batch else now_us < claim.rereading.others_wait_until_us
            ):
                break  # the claim stays first in the schedule
            del self._schedule[claim]
        return None

    def _is_pool_busy(self) -> bool:
        now_us = self.clock()
        return any(held.is_awaited(now_us) for held in chain.from_iterable(self._delivered()))

    def _next_claim(self, now_us: int) -> PartitionClaim | None:
        if self._isolating is not None and not self._isolating.is_isolating(now_us):
            self._isolating = None
        return self._isolating or next(iter(self._schedule), None)

    def take_batch(
        self, count_max: int, consumer_id: int | None = None, add: Callable[[HeldEvent], bool] | None = None
    ) -> list[HeldEvent]:
        """Return the events that can be delivered now, `count_max` at most. Call it with the lock held.

        `add` is called with each of them, and returns whether there is room for another.
        """
        batch: list[HeldEvent] = []
        now_us = self.clock()
        for claim in self._schedule:
            claim.refresh_upcoming(now_us)
            if claim.may_be_due_earlier:
                self._wake_core_if_due(claim)
        if self.reread_wait_us():
            # The batch waits for the events that are being read again. Otherwise a slow consumer would get only the
            # partition whose read is the fastest.
            return batch
        while len(batch) < count_max and (held := self.take(consumer_id, in_batch=bool(batch))) is not None:
            batch.append(held)
            if (add is not None and not add(held)) or held.claim.goes_alone(held):
                break
        for held in batch:
            held.batch_size = len(batch)
        return batch

    def reread_wait_us(self) -> int:
        """Return how much longer a `poll` must wait for events that are read again, even beyond its timeout."""
        times_us = [until_us for claim in self._schedule if (until_us := claim.rereading.others_wait_until_us)]
        return max(0, max(times_us) - self.clock()) if times_us else 0

    def check_open(self) -> None:
        """Raise the error that has ended the member, or `Closed` if the application has."""
        if self.ended:
            raise self.error or Closed("this member of the group is closed; call store.group to join again")

    def ack(self, held: HeldEvent, attempt: int) -> bool:
        """Acknowledge an event. Returns False if it was already settled or nacked, or its claim is lost."""
        return self._settle(held, attempt, lambda now_us: held.claim.ack(held, now_us))

    def nack(self, held: HeldEvent, attempt: int, retry_after_us: int) -> bool:
        """Schedule an event for redelivery. Returns as `ack` does."""
        return self._settle(held, attempt, lambda now_us: held.claim.nack(held, retry_after_us, now_us))

    def postpone(self, held: HeldEvent, attempt: int, delay_us: int) -> bool:
        """Schedule an event for redelivery without counting an attempt. Returns as `ack` does."""
        return self._settle(held, attempt, lambda now_us: held.claim.nack(held, delay_us, now_us, counts=False))

    def park(self, held: HeldEvent, attempt: int, reason: str) -> bool:
        """Park (dead-letter) an event. Returns as `ack` does."""
        return self._settle(held, attempt, lambda now_us: held.claim.park(held, reason, now_us))

    def report_now(self) -> None:
        """Report what is settled or filtered, without waiting for the end of a period or for a heartbeat."""
        with self.lock:
            for claim in self.claims.values():
                claim.reporting.hurry(self.clock())
                self._wake_core_if_due(claim)

    def fail(self, error: BaseException | None, kind: type[DeliveryLike], *, guess: bool) -> None:
        """Count an attempt for the events that caused an exception which is about to end this member.

        `kind`: the class of the objects in which the application receives events.
        `guess`: if the traceback shows no event, suspect the first unsettled delivery of each partition.
        """
        if error is None or not is_failure(error):
            return
        with self.lock:
            delivered = list(chain.from_iterable(self._delivered()))
            failures = find_failures(error, [held.event for held in delivered], kind)
            blamed = [(*each, failure.reason) for failure in failures for each in _blame(failure, delivered)]
            self._fail_all(blamed)
            if guess and not failures:
                self.suspect(describe(error))

    def suspect(self, reason: str) -> None:
        """Count an attempt for the first unsettled delivery of each partition, as the cluster does after a crash."""
        with self.lock:
            by_partition = self._delivered()
            delivered = list(chain.from_iterable(by_partition))
            blamed = []
            for first, *_ in by_partition:
                batch = _taken_with(first, delivered)
                if not batch and first.batch_size <= 1:
                    blamed.append((first, Blame.CERTAIN, reason))
                elif first.batch_size:
                    blamed += [(held, Blame.SHARED, reason) for held in (first, *batch)]
                else:
                    blamed.append((first, Blame.LIKELY, reason))
            self._fail_all(blamed)

    def _fail_all(self, blamed: list[tuple[HeldEvent, Blame, str]]) -> None:
        """Record a failure for each event once. If an event is listed twice, certain blame takes precedence."""
        for held, blame, reason in sorted(blamed, key=lambda each: each[1] is not Blame.CERTAIN):
            if held.state is EventState.DELIVERED:
                held.claim.fail(held, reason, blame, self.clock())

    def _delivered(self) -> list[list[HeldEvent]]:
        """Return the events that the application has, by partition."""
        return [events for claim in self.claims.values() if not claim.lost and (events := claim.delivered_events())]

    def _settle(self, held: HeldEvent, attempt: int, record_outcome: Callable[[int], None]) -> bool:
        """Record an outcome, and return whether it holds. If the lease may have ended, wait until that is known.

        `attempt` is the number of the delivery that is settled, so that a stale one cannot settle a redelivery.
        """
        self._check()
        claim = held.claim
        with self.lock:
            if claim.lost or held.state is not EventState.DELIVERED or held.attempts + 1 != attempt:
                return False
            now_us = self.clock()
            record_outcome(now_us)
            if claim.may_be_due_earlier or claim not in self._schedule:
                self.schedule(claim)
                self._wake_core_if_due(claim)
            if claim.is_ours(now_us):
                return True
            if self.is_kept(claim, now_us) is None and not self.is_pooled:  # A pool does not look at the result.
                self._wait_until(lambda: self.is_kept(claim, now_us) is not None)
            return self.is_kept(claim, now_us) is not False

    def is_kept(self, claim: PartitionClaim, settled_us: int) -> bool | None:
        """Return whether a settlement made at `settled_us` holds, or None if another member may have taken over.

        It holds if the claim's lease was certainly valid at that time. After a pause of the network, the nodes or this
        program, that is unknown (None) until the leader confirms the claim, or the claim or the member ends.

        After such an end, the settlement counts as kept if a report to the leader is unanswered, and so may have been
        applied. That is the safe guess: undoing work that the group considers done would lose it, whereas an event
        whose settlement was not kept is redelivered.
        """
        if claim.is_ours(settled_us):
            return True
        may_be_confirmed = self.error is None and self.claims.get(claim.partition) is claim
        return None if may_be_confirmed else claim.in_doubt or claim.reporting.in_flight is not None

    def _wake_core_if_due(self, claim: PartitionClaim) -> None:
        """Bring the claim's next processing forward if needed, and wake the core unless it is due by then anyway."""
        due_us = claim.due_us()
        if due_us < claim.scheduled_us:
            claim.process_at(due_us)
            if due_us < self.due_us:
                self.due_us = due_us
                self.run_in_core(self.on_due_earlier)

    # ── for the core ─────────────────────────────────────────────────────────────────────────────────────────────

    def schedule(self, claim: PartitionClaim) -> None:
        """Schedule a claim for delivery and wake the consumers. Call it with the lock held."""
        self._schedule[claim] = None
        self.changed()

    def put(self, claim: PartitionClaim, batch: Batch) -> None:
        """Queue a batch of received events for a claim, unless the claim is lost or is stopping."""
        with self.lock:
            if claim.state is ClaimState.DELIVERING:
                claim.put(batch)
                self.schedule(claim)

    def drop(self, claim: PartitionClaim) -> None:
        """Drop a claim. Its delivered events can no longer be settled."""
        claim.drop()
        self._schedule.pop(claim, None)
        if self.claims.get(claim.partition) is claim:
            del self.claims[claim.partition]
        self.changed()

    def end(self, error: RewindError | None) -> None:
        """Stop delivering, with an error or because the application has closed the member."""
        with self.lock:
            if not self.ended:
                self.ended = True
                self.error = error
            self.changed()


def _blame(failure: Failure, delivered: list[HeldEvent]) -> list[tuple[HeldEvent, Blame]]:
    """Return the events that a failure may have come from.

    An event is *involved* if the failing frame refers to it. Its `batch` is the other unsettled events of its thread or
    task. `batch_size` is 0 if the application got the event by iterating, and not from `poll`.
    """
    variable_ids, collection_ids = set(map(id, failure.in_variables)), set(map(id, failure.in_collections))
    involved = [held for held in delivered if id(held.event) in variable_ids or id(held.event) in collection_ids]
    first, batch = involved[0], _taken_with(involved[0], delivered)
    if len(involved) == 1 and (failure.dedicated or (not batch and first.batch_size <= 1)):
        return [(first, Blame.CERTAIN)]
    if first.batch_size:
        return [(held, Blame.SHARED) for held in (*involved, *batch)]
    if len(involved) > 1:
        # Only replays and the events in local variables are blamed, because a loop that collects its own batch would
        # have to wait while each suspect is isolated.
        return [(held, Blame.SHARED) for held in involved if held.replayed or id(held.event) in variable_ids]
    # A loop variable refers to the newest event, whichever event has failed. So if the frame refers to the newest
    # event, that event is only likely to be the cause.
    is_newest = all(held.number < first.number for held in batch)
    return [(first, Blame.LIKELY if is_newest else Blame.CERTAIN)]


def _taken_with(held: HeldEvent, delivered: list[HeldEvent]) -> list[HeldEvent]:
    """Return the other events that the same thread or task has taken and not settled."""
    return [other for other in delivered if other.consumer_id == held.consumer_id and other is not held]
