"""A claim's reads of events whose copies may be outdated, just before their delivery. See `rewind.core.copies`."""

from rewind.core.base.requests import Request
from rewind.core.groups.report import NEVER_US
from rewind.core.groups.window import content_bytes
from rewind.core.reading.rereader import REREAD_WAIT_US, CopyLease, Missing, Rereader
from rewind.errors import EventsDeleted
from rewind.events import Event


class Rereading:
    """The read that a claim's delivery waits for, if any.

    The member sends `request`, and passes it to `ended` once it has succeeded or failed.
    """

    def __init__(self, rereader: Rereader) -> None:
        self.request: Request | None = None
        self.holds_back = False  # there is a request, or `is_overtaken`; a field, because it is read for each event
        self.until_us = NEVER_US  # the member's other claims wait for the request too, until this time
        self.is_overtaken = False  # an event has expired before its delivery, so the member must end
        self.size_bytes = 0  # the content of the events that were last read again
        self._rereader = rereader
        self._has_failed = False  # other claims do not wait for the repetition of a failed read

    def find(self, event: Event, now_us: int, *, is_replay: bool) -> tuple[Event, CopyLease] | Missing | None:
        """Return an event as it was read again.

        None means that the member must first send `request`, or that it must end because the event has expired.
        """
        try:
            found = self._rereader.find(event, now_us)
        except EventsDeleted:
            if is_replay:
                return Missing.EXPIRED
            self.is_overtaken = self.holds_back = True
            return None
        if found is None:
            self.request, self.holds_back = self._rereader.request(event), True
            self.until_us = NEVER_US if self._has_failed else now_us + REREAD_WAIT_US
        return found

    def ended(self, request: Request, now_us: int) -> None:
        """Let delivery resume. If the request has failed, the next `find` makes another."""
        self.request, self.until_us, self._has_failed = None, NEVER_US, request.error is not None
        self.holds_back = self.is_overtaken
        if request.error is None:
            self._rereader.accept(request, now_us)
            self.size_bytes = sum(map(content_bytes, request.result.events.values()))

    def tick(self, now_us: int) -> None:
        """Let the other claims go on if they have waited long enough."""
        if now_us >= self.until_us:
            self.until_us = NEVER_US

    def clear(self) -> None:
        """Free the events that were read again."""
        self._rereader.clear()
        self.size_bytes = 0
