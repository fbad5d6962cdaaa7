"""The memory of all subscribers of a gateway, and who is suspended when it runs short.

A subscriber holds the events that its subscription has received, and the message that is being written. Flow control
does not bound the former: a node sends a whole append, of up to 8 MiB for each partition, however small the window is.
So the bytes are counted as they arrive, and three rules keep their sum below the limit:

- Subscriptions are *admitted* in turn, each when there is room for the first append of each of its partitions.
  The oldest and the newest request alternate, so that none starves, and a newcomer need not wait for a whole crowd.
- To make room, subscribers are *suspended*: their subscriptions are closed, and their responses stay open. Each asks
  for admission again once it has taken its message, and continues at its checkpoint.
- If the messages alone leave no room, the subscribers that have stalled longest are dropped.

A subscriber that is behind holds a few megabytes, or up to three times the size of an append for each partition. One
that alone exceeds the limit ends with `Overloaded`, which by default takes appends of 8 MiB in over 20 partitions.

Each partition of a consumer group counts as a subscriber too, see `rewind.gateway.polls.membership`. A polled group
ends only if its events in progress, about 1 KB each, leave no room.

Nothing here does I/O or reads a clock.
"""

import math
from collections import deque
from collections.abc import Iterable, Mapping
from typing import Protocol

from rewind.core.feed import Batch
from rewind_cluster.names import APPEND_BYTES_MAX

COUNTED_SHARE = 0.75  # The rest of the limit is for what is on its way from the nodes.
EVENT_BYTES = 300  # Python's objects take this much for an event, beside its content.
START_S = 1.0  # Room is reserved this long for a partition that does not answer.
STALL_S = 0.1  # A subscriber that takes nothing for this long gives way to those that wait.
DROP_S = 2.0  # One that takes nothing for this long may be dropped for them.
TURN_S = 3.0  # Any other gives way this long after its first event, so that its start was worth the cost.
TURN_MAX_S = 30.0  # Without an event it gives way after this time: it may be waiting for a partition that is down.


class Buffered:
    """An estimate of a subscription's memory.

    `peak_bytes` is what counts, because the client keeps the events that it has decoded last until further ones come.
    """

    def __init__(self, partitions: Iterable[int]) -> None:
        self.peak_bytes = 0
        self.unanswered = set(partitions)
        self._bytes = 0
        self._batches: dict[int, deque[tuple[int, int]]] = {}  # Each batch is its last position and its size.
        self._sizes = dict.fromkeys(self.unanswered, 0)
        self._reread_sizes = dict(self._sizes)  # The client keeps the last page that it has read again.

    def add(self, batch: Batch) -> None:
        """Count a batch that has arrived."""
        partition = batch.feed.partition
        if batch.reread is not None:
            events = batch.reread.result.events.values()
            self._bytes -= self._held_bytes(partition)
            self._reread_sizes[partition] = sum(
                EVENT_BYTES + len(each.data) + len(each.packed_metadata or b"") for each in events
            )
            self._count(partition)
        elif batch.watermark is None:
            self.unanswered.discard(partition)
        if batch.rows.count:
            size = batch.size + batch.rows.count * EVENT_BYTES
            self._batches.setdefault(partition, deque()).append((batch.through, size))
            self._resize(partition, size)

    def release(self, positions: Mapping[int, int]) -> None:
        """Stop counting the batches that were consumed."""
        for partition, batches in self._batches.items():
            while batches and batches[0][0] <= positions[partition]:
                self._resize(partition, -batches.popleft()[1])

    def _resize(self, partition: int, change: int) -> None:
        self._bytes -= self._held_bytes(partition)
        self._sizes[partition] += change
        self._count(partition)

    def _held_bytes(self, partition: int) -> int:
        # Up to one append may be held twice: packed and unpacked, or as it arrived and as the client has read it again.
        # A page that was read again can be larger than that copy, because it may end with an append yet to arrive.
        size = self._sizes[partition]
        return size + max(min(size, APPEND_BYTES_MAX), self._reread_sizes[partition])

    def _count(self, partition: int) -> None:
        self._bytes += self._held_bytes(partition)
        self.peak_bytes = max(self.peak_bytes, self._bytes)


class Holder(Protocol):
    """A subscriber, as `Memory` controls it."""

    def admit(self) -> None:
        """Let it subscribe."""

    def suspend(self, *, is_too_large: bool = False) -> None:
        """Close its subscription. `is_too_large`: it exceeds the limit all by itself, so it must end."""

    def drop(self) -> None:
        """Close its connection."""


class Account:
    """The memory that one subscriber holds. `buffered` is None unless it is admitted."""

    def __init__(self, holder: Holder, partitions: Iterable[int]) -> None:
        self.holder = holder
        self.partitions = tuple(partitions)
        self.buffered: Buffered | None = None
        self.message_bytes = 0
        self.written_s = math.inf  # The connection got a piece of the message at this time, and has not taken it.
        self.admitted_s = 0.0
        self.turn_ends_s = 0.0

    @property
    def buffered_bytes(self) -> int:
        """The bytes that suspending it would free."""
        return 0 if self.buffered is None else self.buffered.peak_bytes

    def begin_turn(self, now_s: float) -> None:
        """Record that it has got an event. Only the first after its admission matters."""
        self.turn_ends_s = min(self.turn_ends_s, now_s + TURN_S)


class Memory:
    """The accounts of all subscribers. `balance` must be called regularly while some are `waiting`."""

    def __init__(self, limit_bytes: int) -> None:
        self.used_bytes = 0
        self.waiting: dict[Account, None] = {}  # These dictionaries are ordered sets.
        self._admitted: dict[Account, None] = {}
        self._writing: dict[Account, None] = {}
        self._takes_newest = False
        self._limit_bytes = limit_bytes
        self._counted_max = int(limit_bytes * COUNTED_SHARE)

    def enqueue(self, account: Account, now_s: float) -> None:
        """Ask for a subscriber's admission."""
        self.waiting[account] = None
        self.balance(now_s)

    def remove(self, account: Account) -> None:
        """Free all that a subscriber holds."""
        self.waiting.pop(account, None)
        self._release(account)
        self.message_taken(account)

    def received(self, account: Account, batch: Batch, now_s: float) -> None:
        """Count a batch that a subscription has received."""
        if (buffered := account.buffered) is not None:
            before, was_starting = buffered.peak_bytes, bool(buffered.unanswered)
            buffered.add(batch)
            self.used_bytes += buffered.peak_bytes - before
            if self.used_bytes > self._counted_max or (was_starting and self.waiting):
                self.balance(now_s)

    def message_made(self, account: Account, size: int, positions: Mapping[int, int], now_s: float) -> None:
        """Count a message that has a subscriber's events up to these positions."""
        account.written_s = now_s
        account.begin_turn(now_s)
        self.resize_message(account, size, positions, now_s)

    def resize_message(self, account: Account, size: int, positions: Mapping[int, int], now_s: float) -> None:
        """Count `size` bytes in place of a subscriber's message so far. It has consumed up to these positions."""
        if account.buffered is not None:
            account.buffered.release(positions)
        self.used_bytes += size - account.message_bytes
        account.message_bytes = size
        if size:
            self._writing[account] = None
        else:
            self._writing.pop(account, None)
        if self.used_bytes > self._counted_max:
            self.balance(now_s)

    def message_taken(self, account: Account) -> None:
        """Stop counting a subscriber's message."""
        self._writing.pop(account, None)
        self.used_bytes -= account.message_bytes
        account.message_bytes, account.written_s = 0, math.inf

    def balance(self, now_s: float) -> None:
        """Get below the limit, and admit the waiting subscribers for which room can be made."""
        if not self._make_room(0, now_s):
            self._shed(now_s)
        while self.waiting:
            account = next(reversed(self.waiting) if self._takes_newest else iter(self.waiting))
            needed = self._start_bytes(len(account.partitions))
            if not self._make_room(needed, now_s) and not self._drop_stalled(needed, now_s - DROP_S):
                return
            if self.used_bytes + self._reserved_bytes(now_s) + needed > self._counted_max:
                return
            self.waiting.pop(account, None)
            self._takes_newest = not self._takes_newest
            self._admitted[account] = None
            account.buffered = Buffered(account.partitions)
            account.admitted_s, account.turn_ends_s = now_s, now_s + TURN_MAX_S
            account.holder.admit()

    def _start_bytes(self, partitions: int) -> int:
        return min(partitions * 2 * APPEND_BYTES_MAX, self._counted_max // 2)

    def _reserved_bytes(self, now_s: float) -> int:
        starting = (each.buffered for each in self._admitted if now_s < each.admitted_s + START_S)
        return sum(self._start_bytes(len(each.unanswered)) for each in starting if each is not None)

    def _fits(self, size: int) -> bool:
        return self.used_bytes + size <= self._counted_max

    def _room_beside_messages(self, size: int) -> int:
        return self._counted_max - size - sum(each.message_bytes for each in self._writing)

    def _make_room(self, size: int, now_s: float) -> bool:
        """Suspend subscribers until `size` fits, and return whether it does.

        Those that stall go first, and then those that have had their turn and hold more than an equal share.
        """
        if not self._fits(size) and (size or len(self._admitted) > 1):
            share = self._room_beside_messages(size) / max(1, len(self._admitted))
            for each in sorted(self._admitted, key=lambda each: (each.written_s, -each.buffered_bytes)):
                gives_way = each.written_s + STALL_S <= now_s or (
                    each.turn_ends_s <= now_s and each.buffered_bytes > share
                )
                if gives_way and each.buffered_bytes and not self._fits(size):
                    self._suspend(each)
        return self._fits(size)

    def _shed(self, now_s: float) -> None:
        """Suspend all subscribers but the oldest of the large ones, so that one of those always makes progress.

        That includes the idle ones, because the nodes may be about to send them the same large append.
        """
        mean = sum(each.buffered_bytes for each in self._admitted) // max(1, len(self._admitted))
        kept = next((each for each in self._admitted if each.buffered_bytes >= mean), None)
        for each in [each for each in self._admitted if each is not kept]:
            self._suspend(each)
        if kept is not None and kept.buffered_bytes > self._limit_bytes:
            self._release(kept)
            kept.holder.suspend(is_too_large=True)
        for each in sorted(self._writing, key=lambda each: each.written_s):
            if each is not kept and each.written_s < now_s and self.used_bytes > self._limit_bytes:
                self._drop(each)

    def _drop_stalled(self, size: int, since_s: float) -> bool:
        """Drop stalled subscribers until the messages leave room for `size`, and return whether it fits."""
        excess = -self._room_beside_messages(size)
        for each in sorted(self._writing, key=lambda each: each.written_s):
            if excess > 0 and each.written_s <= since_s:
                excess -= each.message_bytes
                self._drop(each)
        return self._fits(size)

    def _drop(self, account: Account) -> None:
        self._suspend(account)
        self.remove(account)
        account.holder.drop()

    def _suspend(self, account: Account) -> None:
        self._release(account)
        account.holder.suspend()

    def _release(self, account: Account) -> None:
        self._admitted.pop(account, None)
        self.used_bytes -= account.buffered_bytes
        account.buffered = None
