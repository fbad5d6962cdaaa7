"""Where a group's member hands out events and takes back what became of them: the side of it that applications see.

Threads of the application and the one that runs the core meet here, under one lock; on an event loop there is none
to take. Claims take turns, so that no partition waits for another.

An exception that ends the member parks an event only if it surely came from that event. A batch fails as a whole, so
its events become suspects, and the next owner hands each of them out alone.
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

VERDICT_WAIT_US = GROUP_LEASE_US  # a cluster that is silent for longer may be so because of who waits here
JOIN_WAIT_US = 750_000  # for the coordinator's first answer; a program must start while the cluster is down, too


class Deliveries:
    """The claims of a member. Whoever reads or changes them holds the `lock`.

    `clock` tells the time. `changed` is called, with the lock held, when consumers should look again. `tell` has the
    core's thread call something with the time. `check` raises where settlements must not come from. `wait_until` is
    called with the lock held and returns once a condition is true, which may be when `changed` is called, or earlier: a
    thread of the program must not wait for ever, for it may hold a lock that the core's thread wants in a callback.
    """

    def __init__(
        self,
        lock: AbstractContextManager[object],
        clock: Callable[[], int],
        changed: Callable[[], None],
        tell: Callable[[Callable[[int], None]], None],
        check: Callable[[], None],
        wait_until: Callable[[Callable[[], bool]], object] = lambda _: None,
    ) -> None:
        self.lock = lock
        self.claims: dict[int, PartitionClaim] = {}  # by partition
        self.ended = False
        self.error: RewindError | None = None
        self.is_registered = False  # the group's coordinator has answered, so the cluster lists this member
        self.left = False  # everything was told that there was to tell, and the claims were given up, or lost
        self.holder: object = None  # what tells that nobody holds the member any more
        self.clock = clock
        self.changed = changed
        self.tell = tell
        self._check = check
        self._wait_until = wait_until
        self.touched: Callable[[int], None] = lambda _: None  # what is told where the core should look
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
        """Settle an event. Returns False if that has no effect: it was settled, or given back, or is not ours."""
        return self._settle(held, attempt, lambda now_us: held.claim.ack(held, now_us))

    def nack(self, held: HeldEvent, attempt: int, retry_after_us: int) -> bool:
        """Give an event back, to be handed out again later. Returns as `ack` does."""
        return self._settle(held, attempt, lambda now_us: held.claim.nack(held, retry_after_us, now_us))

    def park(self, held: HeldEvent, attempt: int, reason: str) -> bool:
        """Give an event up. Returns as `ack` does."""
        return self._settle(held, attempt, lambda now_us: held.claim.park(held, reason, now_us))

    def fail(self, error: BaseException | None, kind: type[DeliveryLike], *, guess: bool) -> None:
        """Count an attempt of the events that an exception came from, which is about to end this member.

        `guess`: where it does not show any, it may have been the first that is in hand of each partition.
        """
        if error is None or not is_failure(error):
            return
        with self.lock:
            in_hand = list(chain.from_iterable(self._in_hand()))
            failures = find_failures(error, [held.event for held in in_hand], kind)
            blamed = [(*each, failure.why) for failure in failures for each in _blame(failure, in_hand)]
            self._fail_all(blamed)
            if guess and not failures:
                self.suspect(describe(error))

    def suspect(self, why: str) -> None:
        """Count an attempt of the first event that is in hand of each partition, as the cluster does after a death."""
        with self.lock:
            by_partition = self._in_hand()
            in_hand = list(chain.from_iterable(by_partition))
            blamed = []
            for first, *_ in by_partition:
                batch = _taken_with(first, in_hand)
                if not batch and first.polled <= 1:
                    blamed.append((first, Blame.CERTAIN, why))
                elif first.polled:
                    blamed += [(held, Blame.SHARED, why) for held in (first, *batch)]
                else:
                    blamed.append((first, Blame.LIKELY, why))
            self._fail_all(blamed)

    def _fail_all(self, blamed: list[tuple[HeldEvent, Blame, str]]) -> None:
        for held, blame, why in sorted(blamed, key=lambda each: each[1] is not Blame.CERTAIN):
            if held.state is EventState.IN_HAND:
                held.claim.fail(held, why, blame, self.clock())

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
        """Return whether a settlement of that time holds, or None where another member may have taken over before it.

        So it is after a silence: of the network, of the nodes, or of this program, if something has stopped it. What
        will never be known counts as kept: who undid work that the group holds for done would lose it, and what is not
        kept is delivered again.
        """
        if claim.is_ours(said_us):
            return True
        may_be_told = self.error is None and self.claims.get(claim.partition) is claim
        return None if may_be_told else claim.in_doubt or claim.reporting.under_way is not None

    def _touch(self, claim: PartitionClaim) -> None:
        """Wake the core where it has to tell something earlier than it thinks."""
        if claim.due_us() < claim.looked_for_us:
            claim.looked_for_us = claim.due_us()
            self.tell(self.touched)

    # ── for the core ─────────────────────────────────────────────────────────────────────────────────────────────

    def mark(self, claim: PartitionClaim) -> None:
        """Let a claim be asked again; consumers are told. Call it with the lock held."""
        self._turns[claim] = None
        self.changed()

    def put(self, claim: PartitionClaim, batch: Batch) -> None:
        """Take in a range that came for a claim."""
        with self.lock:
            if not claim.lost and claim.stop_by_us is None:
                claim.put(batch)
                self.mark(claim)

    def drop(self, claim: PartitionClaim) -> None:
        """Let go of a claim. What is in hand of it can no more be settled."""
        claim.lost = True
        self._turns.pop(claim, None)
        if self.claims.get(claim.partition) is claim:
            del self.claims[claim.partition]
        self.changed()

    def end(self, error: RewindError | None) -> None:
        """Hand out nothing any more, for the reason given, or because the application wants no more."""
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
