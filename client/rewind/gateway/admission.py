"""Admission control for `rewind group push`: which requests may be in flight together.

A request is *slow* once it has taken `slow_s`, or from its start if the previous one of its stream was slow. Streams
that are known to be slow never get the last free slot, so the others continue.

When a service crashes, all requests in flight break off, and nothing says which of them was the cause. So each of those
events is sent again in *isolation*. That pauses the other streams, so it is brief unless that has proved too short.

An event that cannot be sent soon is refused here, and goes back to the group: a copy that waited could miss an erasure.
"""

import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from enum import Enum, auto

SLOW_STREAMS_MAX = 10_000  # This many names take about a megabyte. The oldest are forgotten.
PROBE_INTERVAL_S = 1.0  # A service that limits the rate of all streams gets one request in this time.


class Isolation(Enum):
    """The degree to which a request is kept apart from others."""

    NONE = auto()
    BRIEF = auto()  # It does not wait for slow requests, and others do not wait for it once it is slow.
    FULL = auto()


@dataclass(slots=True, eq=False)
class Slot:
    """The right to one request. `stream` is None until the request has begun."""

    stream: str | None = None
    began_s: float = 0.0
    slow_from_s: float = float("inf")
    broke_off: bool = False
    broke_off_with_others: bool = False


class Admission:
    """The slots of one member: `at_once`, and up to `spare` more, one by one, while all requests are slow."""

    def __init__(self, at_once: int, spare: int, slow_s: float) -> None:
        self._at_once = at_once
        self._slots_max = at_once + spare
        self._slow_max = at_once if spare else max(1, at_once - 1)
        self._slow_s = slow_s
        self._changed = threading.Condition()
        self._slots: set[Slot] = set()
        self._slow_streams: dict[str, None] = {}
        self._contended_until_s = 0.0  # Until then, slow streams are waiting for a slot.
        self._isolated: Slot | None = None
        self._isolated_until_s = 0.0
        self._next_isolation_s = 0.0
        self._reserved_until_s = 0.0  # Until then, only a fully isolated request may begin.
        self._limited_streams = 0  # The number of streams in a row whose answer had `Retry-After`.
        self._limited_until_s = 0.0
        self._next_probe_s = 0.0

    @contextmanager
    def slot(self, timeout_s: float) -> Iterator[Slot | None]:
        """Hold a slot, or yield None if none becomes free in time."""
        with self._changed:
            slot = Slot() if self._changed.wait_for(self._has_free_slot, timeout_s) else None
            if slot is not None:
                self._slots.add(slot)
                self._next_probe_s = time.monotonic() + PROBE_INTERVAL_S
        try:
            yield slot
        finally:
            if slot is not None:
                self._release(slot)

    def _has_free_slot(self) -> bool:
        now_s, used = time.monotonic(), len(self._slots)
        if now_s < self._isolated_until_s or now_s < min(self._limited_until_s, self._next_probe_s):
            return False
        return used < self._at_once or self._slow_count(now_s) == used < self._slots_max

    def _slow_count(self, now_s: float) -> int:
        return sum(slot.slow_from_s <= now_s for slot in self._slots)

    def _release(self, slot: Slot) -> None:
        """Free a slot. Without an isolation nobody is woken, because the same thread takes the next slot."""
        with self._changed:
            self._slots.remove(slot)
            if self._isolated is not None:
                self._changed.notify_all()
            if self._isolated is slot:
                self._isolated, self._isolated_until_s = None, 0.0

    def begin(self, slot: Slot, stream: str, isolation: Isolation, *, has_waited: bool) -> bool:
        """Return whether a request may be sent now. `has_waited`: its event has been postponed before."""
        with self._changed:
            now_s, is_slow = time.monotonic(), stream in self._slow_streams
            if now_s < self._isolated_until_s or (now_s < self._reserved_until_s and isolation is not Isolation.FULL):
                return False
            if is_slow and self._slow_count(now_s) >= self._slow_max:
                self._contended_until_s = now_s + 2 * self._slow_s
                return False
            if is_slow and not has_waited and now_s < self._contended_until_s:
                return False  # Otherwise a slow stream would keep its slot for as long as it has events.
            if isolation is not Isolation.NONE and not self._isolate(slot, isolation, now_s):
                return False
            slot.stream, slot.began_s = stream, time.monotonic()
            slot.slow_from_s = slot.began_s + (0 if is_slow else self._slow_s)
            return True

    def _isolate(self, slot: Slot, isolation: Isolation, asked_s: float) -> bool:
        """Stop new requests, wait for those in flight, and return whether the isolated one may be sent."""
        if asked_s < self._next_isolation_s:
            return False
        self._isolated, self._isolated_until_s = slot, float("inf")
        others = {each for each in self._slots if each.stream is not None}
        if isolation is Isolation.BRIEF:
            others = {each for each in others if each.slow_from_s > asked_s or each.broke_off}
            self._changed.wait_for(lambda: others.isdisjoint(self._slots), self._slow_s)
            self._isolated_until_s = time.monotonic() + self._slow_s
            return True
        self._changed.wait_for(lambda: others.isdisjoint(self._slots))
        now_s = time.monotonic()
        is_current = now_s - asked_s < self._slow_s
        self._reserved_until_s = 0.0 if is_current else now_s + 2 * self._slow_s
        return is_current

    def end(self, slot: Slot, *, broke_off: bool) -> None:
        """Record that a request has ended. Requests break off together if their slots are still held."""
        assert slot.stream is not None
        with self._changed:
            now_s = time.monotonic()
            self._slow_streams.pop(slot.stream, None)
            if now_s - slot.began_s >= self._slow_s:
                self._slow_streams[slot.stream] = None
                if len(self._slow_streams) > SLOW_STREAMS_MAX:
                    del self._slow_streams[next(iter(self._slow_streams))]
            if not broke_off:
                return
            for other in self._slots:
                if other.broke_off:
                    other.broke_off_with_others = slot.broke_off_with_others = True
            slot.broke_off = True
            if self._isolated is slot:  # Many events that break off must leave time for the other streams.
                self._next_isolation_s = now_s + self._slow_s / 2

    def record_rate_limit(self, retry_after_s: float) -> None:
        """Record a further stream's `Retry-After`. After `at_once` in a row, it is taken to apply to all streams."""
        with self._changed:
            self._limited_streams += 1
            if self._limited_streams >= self._at_once:
                self._limited_until_s = time.monotonic() + retry_after_s

    def lift_rate_limit(self) -> None:
        """Record that the service has accepted an event."""
        with self._changed:
            self._limited_streams, self._limited_until_s = 0, 0.0
