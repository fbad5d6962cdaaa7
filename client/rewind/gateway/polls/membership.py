"""The gateway's membership in a consumer group, which all workers with the same key and settings share.

Each claimed partition has an account in the subscribers' memory, see `rewind.gateway.memory`. Its ranges count as a
subscription's do. Its open events, and those that were read again, count as its message. It stalls while no poll waits.
A suspension frees the content of all these events and keeps their leases, so it costs the workers only time.

The member runs on a thread of the client, and everything here on the event loop, except `granted` and `received`.
"""

import asyncio
import logging
import math
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress

from rewind.aio.group import AsyncGroup, GroupControl
from rewind.core.feed import Batch
from rewind.core.groups.claim import HeldEvent, PartitionClaim
from rewind.engine.clock import time_limit_s
from rewind.errors import Overloaded, Unavailable
from rewind.gateway.last_seen import LastSeen
from rewind.gateway.limits import KIB, MB
from rewind.gateway.memory import Account
from rewind.gateway.polls.leases import Scope, Source
from rewind.gateway.stores import Caller
from rewind.gateway.subscribing import Subscribers

LEASE_MAX_S = 300
JOIN_S = 3.0  # Polls wait this long for a new membership's first event, or else short ones would never get any.
OPEN_EVENT_BYTES = 1000  # Python's objects take this much for an open event and its lease, beside its content.
# A suspended partition that holds less is not counted, because ending its membership would free next to nothing.
COUNTED_BYTES_MIN = 32 * KIB

logger = logging.getLogger("rewind.gateway")


class Membership:
    """A member that has yet to `join`. `used_s`: when it last had a poll or a lease."""

    revoke_timeout_us = (LEASE_MAX_S + 1) * 1_000_000  # A revoked partition is released with its last lease.

    def __init__(
        self,
        group: AsyncGroup,
        caller: Caller,
        scope: Scope,
        max_attempts: int,
        subscribers: Subscribers,
        seen: LastSeen,
    ) -> None:
        self.control = GroupControl(group, self)
        self.source = Source(scope, self.control.deliveries, max_attempts)
        self.seen = seen
        self.poll_count = 0
        self.used_s = self.polled_s = time.monotonic()
        self._group = group
        self._caller = caller
        self._subscribers = subscribers
        self._loop = asyncio.get_running_loop()
        self._starting_until_s = math.inf
        self._turn = asyncio.Lock()  # Waiting polls are served in order, and a new event wakes only the first.
        self._partitions: dict[PartitionClaim, _Partition] = {}
        self._exit = ExitStack()

    @property
    def has_ended(self) -> bool:
        """Whether it has failed or is leaving."""
        return self.control.deliveries.ended

    async def join(self) -> None:
        """Find where a new group would start, and begin the member. Raises as `AsyncStore.group` does."""
        await self.control.begin()
        if self._starting_until_s == math.inf and not self.has_ended:
            self._starting_until_s = time.monotonic() + JOIN_S
            self._exit.enter_context(self._caller)  # Its connections must outlast a long lease.

    async def leave(self, timeout_s: float) -> None:
        """Report the outcomes, release the partitions and free their memory."""
        with self._exit:
            try:
                await self._group.close(timeout_s)
            finally:
                self.update_accounts()

    # ── deliveries ──────────────────────────────────────────────────────────────────────────────────────────────────

    def record_poll(self) -> None:
        """Note that a worker wants events, for which the suspended partitions must be admitted again."""
        self.used_s = self.polled_s = time.monotonic()
        for partition in list(self._partitions.values()):
            partition.ask_for_admission()

    def take(self, count_max: int, add: Callable[[HeldEvent], bool]) -> None:
        """Pass the available events to `add`, until it returns False. Raises the error that has ended the member."""

        def hand_on(held: HeldEvent) -> bool:
            has_room, window = add(held), held.claim.window
            # The worker has the content now. Kept here too, a few large events would hold up all other streams.
            if window.is_at_byte_limit:
                window.drop_copy(held)
            return has_room

        if self.has_ended:
            raise self.control.deliveries.error or Unavailable("the gateway has left the group; poll again")
        for claim in {held.claim for held in self.control.take_batch(count_max, hand_on)}:
            self._starting_until_s = 0.0
            if partition := self._partitions.get(claim):
                partition.account.begin_turn(time.monotonic())

    async def wait(self, fill: Callable[[], bool], wait_s: float) -> None:
        """Wait for a poll's turn. Then call `fill` whenever there may be events, until it returns True."""
        self.poll_count += 1
        try:
            if not await self._wait(fill, max(wait_s, self._starting_until_s - time.monotonic())):
                # Outdated copies are read again before their delivery. Short polls must wait for that, or starve.
                with self.control.deliveries.lock:
                    reread_us = self.control.deliveries.reread_wait_us()
                if reread_us:
                    await self._wait(fill, reread_us / 1e6)
        finally:
            self.poll_count -= 1
            self.used_s = self.polled_s = time.monotonic()

    async def _wait(self, fill: Callable[[], bool], wait_s: float) -> bool:
        with suppress(TimeoutError):
            async with time_limit_s(wait_s), self._turn:
                while True:
                    self.control.changed.clear()
                    if fill():
                        return True
                    await self.control.changed.wait()
        return False

    # ── memory ──────────────────────────────────────────────────────────────────────────────────────────────────────

    def granted(self, claim: PartitionClaim) -> None:
        """Open an account for a claim. The member's thread calls it."""
        self._loop.call_soon_threadsafe(self._open_account, claim)

    def received(self, claim: PartitionClaim, batch: Batch) -> None:
        """Count a range. The member's thread calls it."""
        self._loop.call_soon_threadsafe(self._count, claim, batch)

    def _open_account(self, claim: PartitionClaim) -> None:
        if not self.has_ended:
            self._partitions[claim] = partition = _Partition(self, claim, self._subscribers)
            partition.ask_for_admission()

    def _count(self, claim: PartitionClaim, batch: Batch) -> None:
        if partition := self._partitions.get(claim):
            partition.update()
            self._subscribers.memory.received(partition.account, batch, time.monotonic())

    def update_accounts(self) -> None:
        """Count what the partitions hold now, and close the accounts of those that are gone."""
        for claim, partition in list(self._partitions.items()):
            if claim.lost or self.has_ended:
                self._subscribers.memory.remove(self._partitions.pop(claim).account)
                continue
            partition.update()
            if self.poll_count:
                partition.ask_for_admission()


class _Partition:
    """A claim as a `Holder` of memory."""

    def __init__(self, membership: Membership, claim: PartitionClaim, subscribers: Subscribers) -> None:
        self.account = Account(self, (claim.partition,))
        self._membership = membership
        self._claim = claim
        self._subscribers = subscribers
        self._memory = subscribers.memory
        self._suspended_s = 0.0
        self._has_only_leases = False  # It was last counted while suspended, so only its end can free more.

    def ask_for_admission(self) -> None:
        if self.account.buffered is None and self.account not in self._memory.waiting:
            self._subscribers.enqueue(self.account)

    def update(self) -> None:
        """Count what the claim holds now."""
        account, claim = self.account, self._claim
        size = len(claim.window.open) * OPEN_EVENT_BYTES
        content_bytes = claim.window.size_bytes + claim.rereading.size_bytes
        if account.buffered is not None:
            size += content_bytes
            stalled_s = math.inf if self._membership.poll_count else self._membership.polled_s
        else:
            size, stalled_s = size if size >= COUNTED_BYTES_MIN else 0, self._suspended_s
            if self._suspended_s and content_bytes:  # A read has arrived since.
                self._membership.control.set_suspended(claim, True)
        self._has_only_leases, account.written_s = account.buffered is None, stalled_s
        self._memory.resize_message(account, size, {claim.partition: claim.scanned}, time.monotonic())

    def admit(self) -> None:
        self._has_only_leases = False
        self._membership.control.set_suspended(self._claim, False)

    def suspend(self, *, is_too_large: bool = False) -> None:
        self._membership.control.set_suspended(self._claim, True)
        self._memory.message_taken(self.account)
        self._suspended_s = time.monotonic()
        if is_too_large:
            self._end("the next append of this group does not fit")

    def drop(self) -> None:
        if self._has_only_leases:
            self._end("the events that its groups have in progress do not fit")

    def _end(self, cause: str) -> None:
        limit = f"the gateway's {self._subscribers.limits.subscribers_bytes // MB} MB"
        error = Overloaded(f"{cause} into {limit}; raise its --subscriber-memory")
        if not self._membership.has_ended:  # Busy workers do not poll, and would see only that their answers are stale.
            logger.warning("leaving group %r: %s", self._membership.source.scope.group, error)
        self._membership.control.deliveries.end(error)
