"""The rules by which a claim makes sure that a crash of its consumer is blamed on the right event.

A poison event can crash its consumer, which then reports nothing. So when an owner is lost, the cluster *blames* the
lowest position that is neither settled nor waiting: it counts a failed attempt for it. Three rules make that the right
event:

- A redelivery is first *announced* in a report, and waits for the cluster's confirmation. After the event's outcome,
  nothing else is delivered until that is confirmed too.
- A *suspect*, an event that may have crashed an earlier owner, is *isolated*: the member briefly delivers nothing else.
- A new claim that has suspects briefly delivers all events one at a time, because any of them may have been the cause.
"""

from collections import deque

from rewind.core.groups.report import NEVER_US, Reporting
from rewind.core.groups.window import EventState, OpenEvent

# A suspect is isolated, and a claim with suspects delivers serially, for this long. That covers some hundred events,
# more than an owner settles between two reports.
ISOLATION_US = 1_000_000
# In a pool, other deliveries stop waiting for an event once it has been in progress for this long. The manual states
# the same time for a call.
CALL_US = 5_000_000
SERIAL_NOT_BEGUN, SERIAL_OVER = NEVER_US, 0  # `serial_until_us` before and after the period of serial delivery


class PoisonGuard[E: OpenEvent]:
    """The state of these rules for one claim. The claim uses the fields directly, to save calls for each event."""

    def __init__(self, *, has_suspects: bool) -> None:
        # Until this time only one event is delivered at once. With suspects, the period starts at the first delivery.
        self.serial_until_us = SERIAL_NOT_BEGUN if has_suspects else SERIAL_OVER
        self.announcing = 0  # events whose redelivery is being announced to the cluster
        self.unconfirmed: set[int] = set()  # outcomes that the cluster must confirm before the next delivery
        self.suspects: deque[E] = deque()  # suspects that wait to be isolated
        self.isolated: E | None = None
        self._isolated_until_us = NEVER_US

    def holds_back(self, now_us: int, delivered: int) -> bool:
        """Return whether delivery must pause, while the application holds `delivered` events."""
        if self.unconfirmed:
            return True
        return now_us < self.serial_until_us and delivered + self.announcing > 0

    def isolate(self, held: E, now_us: int) -> None:
        """Begin the isolation of a suspect, or prolong it."""
        self.isolated, self._isolated_until_us = held, now_us + ISOLATION_US

    def is_isolating(self, now_us: int) -> bool:
        """Return whether the isolated suspect is still on its way to a confirmed outcome, and its time is not up."""
        held = self.isolated
        if held is None or now_us >= self._isolated_until_us:
            return False
        return (
            held.state in (EventState.ANNOUNCING, EventState.READY, EventState.DELIVERED)
            or held.position in self.unconfirmed
        )

    def record_outcome(self, held: OpenEvent, now_us: int) -> bool:
        """Record that the application has returned an event, and return whether the cluster must confirm that."""
        if (held.attempts or held.suspect or now_us < self.serial_until_us) and not held.replayed:
            self.unconfirmed.add(held.position)
            return True
        return False

    def report_confirmed(self, reporting: Reporting) -> None:
        """Stop waiting for the outcomes that have reached the cluster."""
        self.unconfirmed = {each for each in self.unconfirmed if not reporting.is_reported(each)}

    def tick(self, now_us: int) -> None:
        """End serial delivery and the isolation, if their time is up."""
        if now_us >= self.serial_until_us:
            self.serial_until_us = SERIAL_OVER
        if now_us >= self._isolated_until_us:
            self.isolated, self._isolated_until_us = None, NEVER_US

    def next_tick_us(self) -> int:
        """Return when `tick` next has something to do."""
        return min(self.serial_until_us or NEVER_US, self._isolated_until_us)
