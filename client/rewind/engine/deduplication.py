"""Retry deduplication: how a client recognises the retry of an append whose outcome is unknown.

An event without an ID gets a new one for each append, so that one object can be appended many times. Only a retry
reuses the IDs of the first attempt. An append is a retry if it has the same event objects, streams and `expected`, and
comes from the thread or task that made the first attempt. Each `OutcomeUnknown` allows one retry, within a minute.
Events that are merely equal do not count, and two callers that share an event object never have their appends merged.

An attempt is recorded only when its outcome becomes unknown, so other appends pay nothing for this.
This module only gives a retry the same IDs. `rewind.core.appends.in_doubt` explains why it then takes effect once.
"""

import threading
from asyncio import _get_running_loop, current_task
from collections import deque
from contextlib import suppress
from dataclasses import replace
from weakref import ref

from rewind.core.appends.append import Append, AppendAttempt, Part, RetryKey
from rewind.engine.clock import now_us
from rewind.events import NewEvent
from rewind_cluster.util.interruptible import reentrant_lock

RETRY_WINDOW_S = 60.0  # longer than programs wait to retry; later, a reused constant may mean a new event
ATTEMPTS_MAX = 16_384  # as many as a client can have in flight


class _ThreadIdentity:
    """A thread's identity. Its ID would not do, because the system reuses that after the thread exits."""


_local = threading.local()


def _follow_monkey_patch() -> None:
    """Tell greenlets apart even if gevent has patched `threading` after this module was imported."""
    global _local  # noqa: PLW0603 - cheaper than a check in each append
    if type(_local) is not threading.local:
        _local = threading.local()


def this_caller() -> object:
    """Return the current task, or the current thread's identity if there is no task."""
    loop = _get_running_loop()  # on the hot path: `get_running_loop` raises, which takes five times as long
    try:
        return _local.thread if loop is None else current_task(loop) or _local.thread
    except AttributeError:
        _local.thread = _ThreadIdentity()
        return _local.thread


class RetryDeduplicator:
    """The append attempts of one client that can be retried. `has_attempts`: whether there are any.

    `record_unknown` only queues an attempt, and `recognise` moves it to the index. The I/O thread, which records, must
    not take the callers' lock: its holder may be in a signal handler that waits for that thread.
    """

    def __init__(self) -> None:
        _follow_monkey_patch()
        self.has_attempts = False
        self._queue: deque[AppendAttempt] = deque()
        self._lock = reentrant_lock()  # It guards the index, which is the next two fields.
        self._oldest_first: dict[AppendAttempt, None] = {}
        self._by_key: dict[RetryKey, list[AppendAttempt]] = {}

    def record_unknown(self, append: Append, caller: object) -> None:
        """Record that `caller` got an unknown outcome for an append. Safe to call from any thread."""
        now_s = now_us() / 1e6
        if append.previous_attempt is not None:  # Keep the original, because the core may change a retry's `expected`.
            attempt = replace(append.previous_attempt, caller=ref(caller), reported_s=now_s)
        elif _has_generated_ids(append):
            attempt = AppendAttempt(ref(caller), now_s, _retry_key(append), append.given, append.parts, append.size)
        else:
            return
        self._queue.append(attempt)
        self.has_attempts = True

    def recognise(self, append: Append) -> None:
        """If an append is a retry, give it the IDs and content of its previous attempt."""
        with self._lock:
            self._index_queued()
            self._forget_old()
            if attempt := self._find_previous(append):
                self._forget(attempt)
                append.parts, append.size, append.previous_attempt = attempt.parts, attempt.size, attempt
            if not self._oldest_first:
                self.has_attempts = False
                if self._queue:  # Another thread has recorded an attempt meanwhile.
                    self.has_attempts = True

    def _find_previous(self, append: Append) -> AppendAttempt | None:
        for attempt in self._by_key.get(_retry_key(append), ()):
            if attempt.caller() is this_caller() and _content(attempt.parts) == _content(append.parts):
                return attempt
        return None

    def _index_queued(self) -> None:
        with suppress(IndexError):  # A signal handler's append may empty the queue at any point.
            while True:
                attempt = self._queue.popleft()
                self._oldest_first[attempt] = None
                self._by_key.setdefault(attempt.retry_key, []).append(attempt)

    def _forget_old(self) -> None:
        since_s = now_us() / 1e6 - RETRY_WINDOW_S
        while oldest := next(iter(self._oldest_first), None):
            if oldest.reported_s > since_s and len(self._oldest_first) <= ATTEMPTS_MAX:
                break
            self._forget(oldest)

    def _forget(self, attempt: AppendAttempt) -> None:
        del self._oldest_first[attempt]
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


def _content(parts: tuple[Part, ...]) -> list[tuple[str, bytes]]:
    """Return type and data of each event as it is sent: the caller may have refilled a `bytearray` since."""
    return [each for _, _, events in parts for each in zip(events.types, events.datas, strict=True)]


def _retry_key(append: Append) -> RetryKey:
    """Return the streams, expected versions and event object identities, which a retry shares with its original."""
    if append.single is not None:
        stream, expected = append.single[:2]
        return ((stream, expected, (id(append.given),)),)
    return tuple(
        (stream, expected, tuple(map(id, events)))
        for (stream, expected, _), events in zip(append.parts, _events(append), strict=True)
    )
