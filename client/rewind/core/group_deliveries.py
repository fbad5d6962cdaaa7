"""Where a group's member hands out events and takes back what became of them: the side of it that applications see.

Threads of the application and the one that runs the core meet here, under one lock; on an event loop there is none
to take. Claims take turns, so that no partition waits for another.
"""

import logging
from collections.abc import Callable
from contextlib import AbstractContextManager
from itertools import chain

from rewind.core.feed import Batch
from rewind.core.group_claim import Claim, Held, State
from rewind.core.group_failures import Delivery, describe, find_failures, is_failure
from rewind.errors import Closed, RewindError

logger = logging.getLogger("rewind.client")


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
        self.claims: dict[int, Claim] = {}  # by partition
        self.ended = False
        self.error: RewindError | None = None
        self.left = False  # everything was told that there was to tell, and the claims were given up, or lost
        self.holder: object = None  # what tells that nobody holds the member any more
        self._clock = clock
        self.changed = changed
        self.tell = tell
        self._check = check
        self._wait_until = wait_until
        self.touched: Callable[[int], None] = lambda _: None  # what is told where the core should look
        self._turns: dict[Claim, None] = {}  # those that may have something to hand out

    # ── for the application ─────────────────────────────────────────────────────────────────────────────────────────

    def take(self) -> Held | None:
        """Return the next event to hand out, or None while there is none. Call it with the lock held."""
        now_us = self._clock()
        while self._turns and not self.ended:
            claim = next(iter(self._turns))
            del self._turns[claim]
            held = claim.take(now_us)
            self._touch(claim)
            if held is not None:
                self._turns[claim] = None
                return held
        return None

    def take_batch(self, count_max: int) -> list[Held]:
        """Return the events that can be handed out now, so many at most. Call it with the lock held."""
        batch: list[Held] = []
        while len(batch) < count_max and (held := self.take()) is not None:
            batch.append(held)
        return batch

    def check_open(self) -> None:
        """Raise the error that has ended the member, or `Closed` if the application has."""
        if self.ended:
            raise self.error or Closed("this member of the group is closed; call store.group to join again")

    def ack(self, held: Held, attempt: int) -> bool:
        """Settle an event. Returns False if that has no effect: it was settled, or given back, or is not ours."""
        return self._settle(held, attempt, lambda now_us: held.claim.ack(held, now_us))

    def nack(self, held: Held, attempt: int, retry_after_us: int) -> bool:
        """Give an event back, to be handed out again later. Returns as `ack` does."""
        return self._settle(held, attempt, lambda now_us: held.claim.nack(held, retry_after_us, now_us))

    def park(self, held: Held, attempt: int, reason: str) -> bool:
        """Give an event up. Returns as `ack` does."""
        return self._settle(held, attempt, lambda now_us: held.claim.park(held, reason, now_us))

    def fail(self, error: BaseException | None, kind: type[Delivery], *, guess: bool) -> None:
        """Count an attempt of the events that an exception came from, which is about to end this member.

        `guess`: where it does not show any, it may have been the first that is in hand of each partition.
        """
        if error is None or not is_failure(error):
            return
        with self.lock:
            failures = find_failures(error, list(chain.from_iterable(self._in_hand())), kind)
            for held, why in failures.items():
                held.claim.fail(held, why, self._clock())
            if guess and not failures:
                self.suspect(describe(error))

    def suspect(self, why: str) -> None:
        """Count an attempt of the first event that is in hand of each partition, as the cluster does after a death."""
        with self.lock:
            for events in self._in_hand():
                events[0].claim.fail(events[0], why, self._clock())

    def _in_hand(self) -> list[list[Held]]:
        """Return the events that the application has, by partition."""
        return [events for claim in self.claims.values() if not claim.lost and (events := claim.events_in_hand())]

    def _settle(self, held: Held, attempt: int, verdict: Callable[[int], None]) -> bool:
        self._check()
        claim = held.claim
        with self.lock:
            if claim.lost or held.state is not State.IN_HAND or held.attempts + 1 != attempt:
                logger.debug("partition %d: position %d was settled too late", claim.partition, held.position)
                return False
            now_us = self._clock()
            verdict(now_us)
            self.mark(claim)
            self._touch(claim)
            if self.is_kept(claim, now_us) is None:
                self._wait_until(lambda: self.is_kept(claim, now_us) is not None)
            return self.is_kept(claim, now_us) is not False

    def is_kept(self, claim: Claim, said_us: int) -> bool | None:
        """Return whether a settlement of that time holds, or None where another member may have taken over before it.

        So it is after a silence: of the network, of the nodes, or of this program, if something has stopped it. What
        will never be known counts as kept: who undid work that the group holds for done would lose it, and what is not
        kept is delivered again.
        """
        if claim.is_ours(said_us):
            return True
        may_be_told = self.error is None and self.claims.get(claim.partition) is claim
        return None if may_be_told else claim.in_doubt or claim.reporting.under_way is not None

    def _touch(self, claim: Claim) -> None:
        """Wake the core where it has to tell something earlier than it thinks."""
        if claim.due_us() < claim.looked_for_us:
            claim.looked_for_us = claim.due_us()
            self.tell(self.touched)

    # ── for the core ─────────────────────────────────────────────────────────────────────────────────────────────

    def mark(self, claim: Claim) -> None:
        """Let a claim be asked again; consumers are told. Call it with the lock held."""
        self._turns[claim] = None
        self.changed()

    def put(self, claim: Claim, batch: Batch) -> None:
        """Take in a range that came for a claim."""
        with self.lock:
            if not claim.lost and claim.stop_by_us is None:
                claim.put(batch)
                self.mark(claim)

    def drop(self, claim: Claim) -> None:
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
