"""The field `seen` of a page: the newest event that a reader got, as `CLUSTER/CONTEXT/PARTITION:POSITION@TIMESTAMP`.

If disks go back in time, new events get the positions of lost ones, and a checkpoint cannot tell them apart. A running
subscription notices that by itself. A reader that comes back with a new request passes `seen`, and the gateway compares
the timestamp with that of the event which has the position now.
"""

from dataclasses import dataclass

from rewind.aio.store import AsyncStore
from rewind.core.base.seen import Seen, check_seen, events_lost, shows_loss
from rewind.errors import InvalidArgument, RewindError
from rewind.events import Event
from rewind.tokens import Origin, make_token, parse_token
from rewind_cluster.names import shown

TIMESTAMP_DIGITS_MAX = 20


@dataclass(slots=True)
class LastSeen:
    """The newest event that a reader of a context was sent. `timestamp` is 0 before the first."""

    origin: Origin
    partition: int = 0
    position: int = 0
    timestamp: int = 0

    @classmethod
    def parse(cls, store: AsyncStore, text: str | None = None) -> "LastSeen":
        """Return the value of a parameter. One from before a recovery or restore says nothing about this cluster."""
        calls = store._calls  # noqa: SLF001 - It is no part of the public API.
        origin = calls.origin
        if not text:
            return cls(origin)
        token, _, timestamp = text.rpartition("@")
        is_number = timestamp.isascii() and timestamp.isdigit() and len(timestamp) <= TIMESTAMP_DIGITS_MAX
        found, positions = parse_token("seen", token) if is_number else (origin, {})
        if found != origin:
            return cls(origin)
        partition, position = positions.popitem() if len(positions) == 1 else (0, 0)
        if partition not in calls.partitions or not position:
            raise InvalidArgument(f"seen {shown(text)} cannot be read; give it as a page had it")
        return cls(origin, partition, position, int(timestamp))

    def add(self, event: Event) -> None:
        """Record an event that is sent."""
        if event.timestamp > self.timestamp:
            self.partition, self.position, self.timestamp = event.partition, event.position, event.timestamp

    @property
    def fields(self) -> dict[str, str]:
        """The field of a page, if there is an event."""
        if not self.timestamp:
            return {}
        return {"seen": f"{make_token(self.origin, {self.partition: self.position})}@{self.timestamp}"}

    async def check(self, store: AsyncStore) -> None:
        """Raise `EventsLost` if the event's position is gone, or another event has it. A deleted one passes."""
        if not self.timestamp:
            return
        seen, timeout_us = Seen(self.position, self.timestamp), store._calls.timeout_us  # noqa: SLF001
        request = check_seen(self.origin, self.partition, seen, timeout_us)
        try:
            await store._engine.start(request)  # noqa: SLF001
        except RewindError:
            if not shows_loss(request):
                raise
        if shows_loss(request):
            raise events_lost("the reader", self.partition, self.position)
