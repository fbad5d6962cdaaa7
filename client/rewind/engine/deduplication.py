"""Who appends the same again: how a store knows the repetition of an append whose outcome is unknown.

An event without an ID is given one for each append, so that one object may be appended often. Only a repetition goes
out as the first attempt did, under the same IDs. The rule: it is of the same event objects, to the same streams with
the same `expected`, by the thread or task that made the first attempt, once for each `OutcomeUnknown` and within a
minute. Events that are only equal are not the same, and two who share a constant never have one append between them.

An attempt is written down when its outcome has become unknown. Until then all this costs an append nothing.
"""

import threading
from asyncio import _get_running_loop, current_task
from collections import deque
from contextlib import suppress
from weakref import ref

from rewind.core.append import Append, AppendAttempt, Same
from rewind.engine.clock import now_us
from rewind.events import NewEvent

KNOWN_S = 60.0  # more than programs wait between two attempts; who uses a constant may mean another event by then
ATTEMPTS_MAX = 16_384  # as many as a store has under way


class _Thread:
    """Stands for a thread as long as it lives. The system gives its number to another one afterwards."""


class _Here(threading.local):
    def __init__(self) -> None:
        self.thread = _Thread()


_here = _Here()


def this_caller() -> object:
    """Return the task that runs here, or what stands for the thread where there is none."""
    loop = _get_running_loop()  # every `submit` asks, and the error of `get_running_loop` would take five times as long
    return _here.thread if loop is None else current_task(loop) or _here.thread


class RetryDeduplicator:
    """The attempts of one store that may be repeated. `any`: whether there are some."""

    def __init__(self) -> None:
        self.any = False
        # The thread that tells of outcomes takes no lock that callers take: who holds it may be in a signal handler,
        # and wait there for that very thread.
        self._news: deque[AppendAttempt] = deque()
        self._lock = threading.RLock()
        self._attempts: dict[AppendAttempt, None] = {}  # as they were told
        self._known: dict[Same, list[AppendAttempt]] = {}

    def told(self, append: Append, caller: object) -> None:
        """Take in that a caller is told that an append's outcome is unknown. Any thread may say so."""
        last, told = append.repeats, (ref(caller), now_us() / 1e6)
        if last is not None:  # a repetition may expect another version by now than its caller did
            attempt = AppendAttempt(*told, last.same, last.given, last.single, last.parts, last.size)
        elif _has_drawn_ids(append):
            parts = append.parts if append.single is None else ()
            attempt = AppendAttempt(*told, _same(append), append.given, append.single, parts, append.size)
        else:
            return
        self._news.append(attempt)
        self.any = True

    def recognise(self, append: Append) -> None:
        """Have an append go out as its last attempt did, if it is a repetition of one."""
        with self._lock:
            self._learn()
            alike = self._known.get(_same(append))
            if alike:
                caller = this_caller()
                own = (attempt for attempt in alike if attempt.caller() is caller)
                attempt = next((attempt for attempt in own if _content(attempt) == _content(append)), None)
                if attempt is not None:
                    self._forget(attempt)
                    append.parts, append.single, append.size = attempt.parts, attempt.single, attempt.size
                    append.repeats = attempt
            if not self._attempts:
                self.any = False
                self.any = bool(self._news)  # looked at afterwards: more may have been told meanwhile

    def _learn(self) -> None:
        """Take in what was told, and forget what is too old or too much."""
        with suppress(IndexError):
            while True:
                attempt = self._news.popleft()
                self._attempts[attempt] = None
                self._known.setdefault(attempt.same, []).append(attempt)
        since_s = now_us() / 1e6 - KNOWN_S
        while self._attempts:
            oldest = next(iter(self._attempts))
            if oldest.told_s > since_s and len(self._attempts) <= ATTEMPTS_MAX:
                break
            self._forget(oldest)

    def _forget(self, attempt: AppendAttempt) -> None:
        del self._attempts[attempt]
        alike = self._known[attempt.same]
        alike.remove(attempt)
        if not alike:
            del self._known[attempt.same]


def _events(append: Append) -> list[tuple[NewEvent, ...]]:
    """Return the caller's own objects, for each part."""
    given = (append.given,) if isinstance(append.given, NewEvent) else append.given
    return [(part,) if isinstance(part, NewEvent) else part for part in given]


def _has_drawn_ids(append: Append) -> bool:
    """Return whether an event has no ID of its own: by those that have one, an append is known without this."""
    return any(event.id is None for events in _events(append) for event in events)


def _content(append: Append | AppendAttempt) -> list[tuple[str, bytes]]:
    """Return type and data of each event as it is sent: the caller may have refilled a `bytearray` since."""
    if append.single is not None:
        return [append.single[3:5]]
    return [each for _, _, events in append.parts for each in zip(events.types, events.datas, strict=True)]


def _same(append: Append) -> Same:
    if append.single is not None:
        return ((*append.single[:2], (id(append.given),)),)
    return tuple(
        (stream, expected, tuple(map(id, events)))
        for (stream, expected, _), events in zip(append.parts, _events(append), strict=True)
    )
