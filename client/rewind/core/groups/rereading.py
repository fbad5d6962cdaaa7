"""A claim's reads of events whose copies may be outdated, just before their delivery. See `rewind.core.copies`.

A *member* of a consumer group has a *claim* for each partition that it consumes. The claim buffers *copies* of events,
each with a *lease*. After the lease the event may have been erased, so it must be read again before it is delivered:

1. The claim calls `find`, which makes a `request` and returns `Blocked.NEEDS_READ`.
2. The member sends that request. Meanwhile this claim delivers nothing. For up to `REREAD_WAIT_US` its other claims
   wait too. Otherwise a slow consumer would turn to them, and find this read outdated again when it comes back.
3. The member calls `ended`, whether the request has succeeded or failed.
4. The claim calls `find` again, and gets the event. One read brings a page of events, so the next ones need no request.
   After a failure it is step 1 again, but the other claims do not wait, because the partition may be down for long.

If the event has expired by step 4, retention has *overtaken* the group, and the member must end. That is final.
"""

from enum import Enum, auto

from rewind.core.base.requests import Request
from rewind.core.groups.window import content_bytes
from rewind.core.reading.rereader import REREAD_WAIT_US, CopyLease, Missing, Rereader
from rewind.errors import EventsDeleted
from rewind.events import Event


class Blocked(Enum):
    """The reason why a claim cannot go on with an event, neither deliver it nor skip it."""

    NEEDS_READ = auto()  # The member must send `Rereading.request`.
    OVERTAKEN = auto()  # The member must end.


class Rereading:
    """The read that a claim's delivery waits for, if any. The caller holds the member's lock.

    While there is a `request`, or it `is_overtaken`, the claim delivers nothing and does not call `find`. The claim
    calls `tick` when `others_wait_until_us` has come.
    """

    def __init__(self, rereader: Rereader) -> None:
        self.request: Request | None = None
        self.is_overtaken = False
        self.others_wait_until_us = 0  # until when the member's other claims wait for the request; 0 if they do not
        self.size_bytes = 0  # the content of the events that were last read again
        self._rereader = rereader
        self._has_failed = False  # whether the last request has failed

    def find(self, event: Event, now_us: int, *, is_replay: bool) -> tuple[Event, CopyLease] | Missing | Blocked:
        """Return an event as it was read again, or `Missing` if it no longer exists and the claim may skip it.

        A *replay* is a parked event that is delivered again. The group is past it, so its expiry overtakes nobody.
        """
        try:
            found = self._rereader.find(event, now_us)
        except EventsDeleted:  # It has expired, and the group does not skip such events.
            if is_replay:
                return Missing.EXPIRED
            self.is_overtaken = True
            return Blocked.OVERTAKEN
        if found is not None:
            return found
        self.request = self._rereader.request(event)
        self.others_wait_until_us = 0 if self._has_failed else now_us + REREAD_WAIT_US
        return Blocked.NEEDS_READ

    def ended(self, request: Request, now_us: int) -> None:
        """Let delivery resume. If the request has failed, the next `find` makes another."""
        self.request, self.others_wait_until_us, self._has_failed = None, 0, request.error is not None
        if request.error is None:
            self._rereader.accept(request, now_us)
            self.size_bytes = sum(map(content_bytes, request.result.events.values()))

    def tick(self, now_us: int) -> None:
        """Let the other claims go on if they have waited long enough. This claim still waits for its request."""
        if now_us >= self.others_wait_until_us:
            self.others_wait_until_us = 0

    def clear(self) -> None:
        """Free the events that were read again, because the claim is suspended. A `request` stays, and may yet end."""
        self._rereader.clear()
        self.size_bytes = 0
