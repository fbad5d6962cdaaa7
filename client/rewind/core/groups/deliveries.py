"""The application's side of a group member: delivering events and recording their outcomes.

Application threads and the core's thread share this state under one lock; an event loop needs none. Claims are served
round-robin, so that no partition starves another.

An exception that ends the member parks an event only if it certainly came from that event. A batch fails as a whole, so
its events become suspects, and the next owner delivers each of them alone.
"""

from collections.abc import Callable
from contextlib import AbstractContextManager
from itertools import chain

from rewind.core.feed import Batch
from rewind.core.groups.claim import HeldEvent, PartitionClaim
from rewind.core.groups.failures import Blame, DeliveryLike, Failure, describe, find_failures, is_failure
from rewind.core.groups.window import EventState
from rewind.errors import Closed, RewindError
from rewind_cluster.group_messages import GROUP_LEASE_US

VERDICT_WAIT_US = GROUP_LEASE_US  # after that, the waiting thread itself may be what blocks the answer
JOIN_WAIT_US = 750_000  # for the coordinator's first answer; a program must start while the cluster is down, too


class Deliveries:
    """The claims of a member, guarded by `lock`.

    `clock` returns the time. `changed` is called, with the lock held, to wake consumers. `run_in_core` schedules a
    callback on the core's thread, which passes it the time. `check` raises if the current thread must not settle
    events. `wait_until` is called with the lock held. It returns once a condition is true, which can change when
    `changed` is called, or earlier: an application thread must not wait forever, because it may hold a lock that the
    core's thread needs in a callback.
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
        self.claims: dict[int, PartitionClaim] = {}  # by partition
        self.ended = False
        self.error: RewindError | None = None
        self.is_registered = False  # the group's coordinator has answered, so the cluster lists this member
        self.left = False  # everything is reported, and the claims are released or lost
        self.holder: object = None  # detects that the application no longer references the member
        self.clock = clock
        self.changed = changed
        self.run_in_core = run_in_core
        self._check = check
        self._wait_until = wait_until
        self.touched: Callable[[int], None] = lambda _: None  # runs on the core's thread when a claim is due earlier
        self._turns: dict[PartitionClaim, None] = {}  # those that may have something to hand out
        self._isolating: PartitionClaim | None = None  # the last one that has isolated a suspect
        self._handed_out = 0

    # ── for the application ─────────────────────────────────────────────────────────────────────────────────────────

    def take(self, taker: int | None = None, *, in_batch: bool = False) -> HeldEvent | None:
        """Return the next event to hand out, or None while there is none. Call it with the lock held.

        `taker`: the thread or task that gets it. `in_batch`: it would join others.
        """
        now_us = self.clock()
        while not self.ended and (claim := self._next_claim(now_us)) is not None:
            held = claim.take(now_us, in_batch=in_batch)
            self._touch(claim)
            if claim.is_isolating(now_us):
                self._isolating = claim
            if held is not None:
                self._turns.pop(claim, None)
                self._turns[claim] = None
                self._handed_out += 1
                held.taker, held.number, held.polled = taker, self._handed_out, 0
                return held
            if claim is self._isolating or (in_batch and claim.next_goes_alone):
                break  # it keeps its turn
            del self._turns[claim]
        return None

    def _next_claim(self, now_us: int) -> PartitionClaim | None:
        if self._isolating is not None and not self._isolating.is_isolating(now_us):
            self._isolating = None
        return self._isolating or next(iter(self._turns), None)

    def take_batch(self, count_max: int, taker: int | None = None) -> list[HeldEvent]:
        """Return the events that can be handed out now, so many at most. Call it with the lock held."""
        batch: list[HeldEvent] = []
        while len(batch) < count_max and (held := self.take(taker, in_batch=bool(batch))) is not None:
            batch.append(held)
            if held.suspect or held.replayed:
                break
        for held in batch:
            held.polled = len(batch)
        return batch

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

    def park(self, held: HeldEvent, attempt: int, reason: str) -> bool:
        """Park (dead-letter) an event. Returns as `ack` does."""
        return self._settle(held, attempt, lambda now_us: held.claim.park(held, reason, now_us))

    def fail(self, error: BaseException | None, kind: type[DeliveryLike], *, guess: bool) -> None:
        """Count an attempt for the events that caused an exception which is about to end this member.

        `guess`: if the traceback shows no event, suspect the first unsettled delivery of each partition.
        """
        if error is None or not is_failure(error):
            return
        with self.lock:
            in_hand = list(chain.from_iterable(self._in_hand()))
            failures = find_failures(error, [held.event for held in in_hand], kind)
            blamed = [(*each, failure.reason) for failure in failures for each in _blame(failure, in_hand)]
            self._fail_all(blamed)
            if guess and not failures:
                self.suspect(describe(error))

    def suspect(self, reason: str) -> None:
        """Count an attempt for the first unsettled delivery of each partition, as the cluster does after a crash."""
        with self.lock:
            by_partition = self._in_hand()
            in_hand = list(chain.from_iterable(by_partition))
            blamed = []
            for first, *_ in by_partition:
                batch = _taken_with(first, in_hand)
                if not batch and first.polled <= 1:
                    blamed.append((first, Blame.CERTAIN, reason))
                elif first.polled:
                    blamed += [(held, Blame.SHARED, reason) for held in (first, *batch)]
                else:
                    blamed.append((first, Blame.LIKELY, reason))
            self._fail_all(blamed)

    def _fail_all(self, blamed: list[tuple[HeldEvent, Blame, str]]) -> None:
        for held, blame, reason in sorted(blamed, key=lambda each: each[1] is not Blame.CERTAIN):
            if held.state is EventState.IN_HAND:
                held.claim.fail(held, reason, blame, self.clock())

    def _in_hand(self) -> list[list[HeldEvent]]:
        """Return the events that the application has, by partition."""
        return [events for claim in self.claims.values() if not claim.lost and (events := claim.events_in_hand())]

    def _settle(self, held: HeldEvent, attempt: int, verdict: Callable[[int], None]) -> bool:
        self._check()
        claim = held.claim
        with self.lock:
            if claim.lost or held.state is not EventState.IN_HAND or held.attempts + 1 != attempt:
                return False
            now_us = self.clock()
            verdict(now_us)
            self.mark(claim)
            self._touch(claim)
            if self.is_kept(claim, now_us) is None:
                self._wait_until(lambda: self.is_kept(claim, now_us) is not None)
            return self.is_kept(claim, now_us) is not False

    def is_kept(self, claim: PartitionClaim, said_us: int) -> bool | None:
        """Return whether a settlement made at `said_us` holds, or None if another member may have taken over by then.

        That is in doubt after a pause of the network, the nodes or this program. An outcome that will never be known
        counts as kept: undoing work that the group considers done would lose it, whereas an event whose settlement was
        not kept is redelivered.
        """
        if claim.is_ours(said_us):
            return True
        may_be_told = self.error is None and self.claims.get(claim.partition) is claim
        return None if may_be_told else claim.in_doubt or claim.reporting.in_flight is not None

    def _touch(self, claim: PartitionClaim) -> None:
        """Wake the core if the claim is due earlier than scheduled."""
        if claim.due_us() < claim.scheduled_us:
            claim.scheduled_us = claim.due_us()
            self.run_in_core(self.touched)

    # ── for the core ─────────────────────────────────────────────────────────────────────────────────────────────

    def mark(self, claim: PartitionClaim) -> None:
        """Schedule a claim for delivery and wake the consumers. Call it with the lock held."""
        self._turns[claim] = None
        self.changed()

    def put(self, claim: PartitionClaim, batch: Batch) -> None:
        """Queue a range for a claim."""
        with self.lock:
            if not claim.lost and claim.stop_by_us is None:
                claim.put(batch)
                self.mark(claim)

    def drop(self, claim: PartitionClaim) -> None:
        """Drop a claim. Its delivered events can no longer be settled."""
        claim.lost = True
        self._turns.pop(claim, None)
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


def _blame(failure: Failure, in_hand: list[HeldEvent]) -> list[tuple[HeldEvent, Blame]]:
    """Return the events that a failure may have come from."""
    named_ids, listed_ids = set(map(id, failure.named)), set(map(id, failure.listed))
    shown = [held for held in in_hand if id(held.event) in named_ids or id(held.event) in listed_ids]
    first, batch = shown[0], _taken_with(shown[0], in_hand)
    if len(shown) == 1 and (failure.dedicated or (not batch and first.polled <= 1)):
        return [(first, Blame.CERTAIN)]
    if first.polled:
        return [(held, Blame.SHARED) for held in (*shown, *batch)]
    if len(shown) > 1:
        # Not all of them: a loop that fills a batch would wait out the isolation of each.
        return [(held, Blame.SHARED) for held in shown if held.replayed or id(held.event) in named_ids]
    is_newest = all(held.number < first.number for held in batch)  # so a loop's variable has it, whatever has failed
    return [(first, Blame.LIKELY if is_newest else Blame.CERTAIN)]


def _taken_with(held: HeldEvent, in_hand: list[HeldEvent]) -> list[HeldEvent]:
    """Return the other events that the same thread or task has taken and not settled."""
    return [other for other in in_hand if other.taker == held.taker and other is not held]
