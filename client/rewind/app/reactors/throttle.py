"""Throttling: how a worker slows down when another service, or a context's limit, refuses its calls.

After a pause, a worker begins as many calls as were accepted since the pause before, and one more. Each further call
that is accepted allows two, as in TCP's slow start. So a service with a steady rate limit refuses about one call for
each pause, and a worker is back at full speed within a few round trips once the limit is gone.
"""

import math

from rewind.arguments import RETRY_AFTER_MAX_S
from rewind.errors import InvalidArgument
from rewind.formats.retry_after import retry_after_s
from rewind_cluster.names import shown
from rewind_cluster.util.interruptible import reentrant_lock

PAUSE_MIN_S = 0.1  # `Retry-After: 0`, or a date in the past, must not cause a busy loop.
UNREADABLE_PAUSE_S = 1.0  # A service whose header is malformed has refused the call all the same.
PROBE_S = 1.0  # One more call is allowed this often, so that slow calls do not hold back the other streams.


class Pause(Exception):  # noqa: N818 - it is no failure
    """Raised by an effect: the worker begins no call for `seconds`, and then repeats the call that has raised.

    The refused call does not count towards `max_attempts`. A pause holds back only this process.

    Args:
        seconds: The length of the pause, which lasts at least 0.1 s, and at most a day. It may also be the text of a
            `Retry-After` header, with a number, a date or a Unix time. A text that cannot be read means one second.
        date: The `Date` header of the service's answer. A time in `seconds` then counts from this date, and not from
            this machine's clock.

    An event that is refused again waits twice as long as before, up to five minutes, so that other events get their
    turn. Once no call has been accepted for ten seconds, the worker's `error` is the last `Pause`. `catch_up` and
    `settle` wait for a pause of less than ten seconds, and raise a longer one.
    """

    def __init__(self, seconds: float | str, date: str | None = None) -> None:
        super().__init__(seconds)
        if not isinstance(date, str | None):
            raise InvalidArgument(f"Pause needs the text of a Date header as date, not {shown(date)}")
        number: object = seconds
        if isinstance(seconds, str) and (number := retry_after_s(seconds, date or "")) is None:
            number = UNREADABLE_PAUSE_S
        if isinstance(number, bool) or not isinstance(number, int | float) or number != number:  # noqa: PLR0124 - NaN
            raise InvalidArgument(f"Pause needs a number of seconds or a Retry-After header, not {shown(seconds)}")
        self.seconds: float = min(max(number, PAUSE_MIN_S), RETRY_AFTER_MAX_S)

    def __str__(self) -> str:
        return f"a call has asked for a pause of {self.seconds:g} s"


class Throttle:
    """The number of calls that one worker may begin. Any thread may use it."""

    def __init__(self) -> None:
        self.resume_s = -math.inf  # the end of the last pause
        self.refused_s = math.inf  # the first refusal since the last accepted call
        self._lock = reentrant_lock()
        self._is_paused = False
        self._quota: int | None = None  # the calls that were accepted between the last two pauses
        self._begun = self._accepted = 0  # since the last pause

    def admit(self, wanted: int, now_s: float) -> int:
        """Return how many of some calls may begin now."""
        with self._lock:
            if now_s < self.resume_s:
                return 0
            if self._is_paused:
                self._is_paused, self._quota, self._begun, self._accepted = False, self._accepted, 0, 0
            if self._quota is None:
                return wanted
            probes = 1 + int((now_s - self.resume_s) / PROBE_S)
            return max(0, min(wanted, self._quota + probes + 2 * max(0, self._accepted - self._quota) - self._begun))

    def begin(self) -> None:
        """Count a call that begins."""
        with self._lock:
            self._begun += 1

    def accept(self) -> None:
        """Count a call that has ended without asking for a pause."""
        with self._lock:
            self._accepted += 1
            self.refused_s = math.inf

    def refuse(self, pause_s: float, now_s: float) -> None:
        """Count a call that has asked for a pause."""
        with self._lock:
            self._is_paused = True
            self.resume_s, self.refused_s = max(self.resume_s, now_s + pause_s), min(self.refused_s, now_s)
