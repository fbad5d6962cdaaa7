"""Retry deduplication: how a store recognises the retry of an append whose outcome is unknown.

An event without an ID gets a new one for each append, so that one object can be appended many times. Only a retry
reuses the IDs of the first attempt. An append is a retry if it has the same event objects, streams and `expected`, and
comes from the thread or task that made the first attempt. Each `OutcomeUnknown` allows one retry, within a minute.
Events that are merely equal do not count, and two callers that share an event object never have their appends merged.

An attempt is recorded only when its outcome becomes unknown, so other appends pay nothing for this.
"""

import threading
from asyncio import _get_running_loop, current_task
from collections import deque
from contextlib import suppress
from weakref import ref

from rewind.core.append import Append, AppendAttempt, RetryKey
from rewind.engine.clock import now_us
from rewind.events import NewEvent

RETRY_WINDOW_S = 60.0  # longer than programs wait to retry; later, a reused constant may mean a new event
ATTEMPTS_MAX = 16_384  # as many as a store can have in flight


class _ThreadIdentity:
    """A thread's identity. Its ID would not do, because the system reuses that after the thread exits."""


class _ThreadLocal(threading.local):
    def __init__(self) -> None:
        self.thread = _ThreadIdentity()


_local = _ThreadLocal()


def this_caller() -> object:
    """Return the current task, or the current thread's identity if there is no task."""
    loop = _get_running_loop()  # on the hot path: `get_running_loop` raises, which takes five times as long
    return _local.thread if loop is None else current_task(loop) or _local.thread


class RetryDeduplicator:
    """The append attempts of one store that can be retried. `has_attempts`: whether there are any."""

    def __init__(self) -> None:
        self.has_attempts = False
        # The thread that reports outcomes takes no lock that callers take, because the lock's holder may be in a signal
        # handler that waits for that same thread.
        self._reported: deque[AppendAttempt] = deque()
        self._lock = threading.RLock()
        self._attempts: dict[AppendAttempt, None] = {}  # ordered by the time of reporting
        self._by_key: dict[RetryKey, list[AppendAttempt]] = {}

    def record_unknown(self, append: Append, caller: object) -> None:
        """Record that `caller` got an unknown outcome for an append. Safe to call from any thread."""
        previous, reported = append.previous_attempt, (ref(caller), now_us() / 1e6)
        if previous is not None:  # reuse the first attempt's key, because this retry's `expected` may have been changed
            attempt = AppendAttempt(
                *reported, previous.retry_key, previous.given, previous.single, previous.parts, previous.size
            )
        elif _has_generated_ids(append):
            parts = append.parts if append.single is None else ()
            attempt = AppendAttempt(*reported, _retry_key(append), append.given, append.single, parts, append.size)
        else:
            return
        self._reported.append(attempt)
        self.has_attempts = True

    def recognise(self, append: Append) -> None:
        """If an append is a retry, give it the IDs and content of its previous attempt."""
        with self._lock:
            self._index_reported()
            candidates = self._by_key.get(_retry_key(append))
            if candidates:
                caller = this_caller()
                own = (attempt for attempt in candidates if attempt.caller() is caller)
                attempt = next((attempt for attempt in own if _content(attempt) == _content(append)), None)
                if attempt is not None:
                    self._forget(attempt)
                    append.parts, append.single, append.size = attempt.parts, attempt.single, attempt.size
                    append.previous_attempt = attempt
            if not self._attempts:
                # `record_unknown` takes no lock. The flag is cleared before `_reported` is read, so that an attempt
                # which another thread has just reported sets it again.
                self.has_attempts = False
                self.has_attempts = bool(self._reported)

    def _index_reported(self) -> None:
        """Index the newly reported attempts, and evict those that have expired or exceed the limit."""
        with suppress(IndexError):
            while True:
                attempt = self._reported.popleft()
                self._attempts[attempt] = None
                self._by_key.setdefault(attempt.retry_key, []).append(attempt)
        since_s = now_us() / 1e6 - RETRY_WINDOW_S
        while self._attempts:
            oldest = next(iter(self._attempts))
            if oldest.reported_s > since_s and len(self._attempts) <= ATTEMPTS_MAX:
                break
            self._forget(oldest)

    def _forget(self, attempt: AppendAttempt) -> None:
        del self._attempts[attempt]
        candidates = self._by_key[attempt.retry_key]
        candidates.remove(attempt)
        if not candidates:
            del self._by_key[attempt.retry_key]


def _events(append: Append) -> list[tuple[NewEvent, ...]]:
    """Return the caller's own event objects, for each part."""
    given = (append.given,) if isinstance(append.given, NewEvent) else append.given
    return [(part,) if isinstance(part, NewEvent) else part for part in given]


def _has_generated_ids(append: Append) -> bool:
    """Return whether an event has a generated ID. Appends with the caller's own IDs need no record here."""
    return any(event.id is None for events in _events(append) for event in events)


def _content(append: Append | AppendAttempt) -> list[tuple[str, bytes]]:
    """Return type and data of each event as it is sent: the caller may have refilled a `bytearray` since."""
    if append.single is not None:
        return [append.single[3:5]]  # An append of one event is a flat tuple, with the type and the data here.
    return [each for _, _, events in append.parts for each in zip(events.types, events.datas, strict=True)]


def _retry_key(append: Append) -> RetryKey:
    """Return the streams, expected versions and event object identities, which a retry shares with its original."""
    if append.single is not None:
        return ((*append.single[:2], (id(append.given),)),)
    return tuple(
        (stream, expected, tuple(map(id, events)))
        for (stream, expected, _), events in zip(append.parts, _events(append), strict=True)
    )
