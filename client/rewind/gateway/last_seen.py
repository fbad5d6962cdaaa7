"""The field `seen` of a page: the last event that a reader has passed in each partition.

Its text is a token with their positions, then `@`, and their timestamps with commas between them.

If disks go back in time, new events get the positions of lost ones, and a checkpoint cannot tell them apart. A running
subscription notices that by itself. A reader that comes back with a new request passes `seen`, and the gateway compares
each timestamp with that of the event which has the position now.
"""

import re
from dataclasses import dataclass, field
from heapq import nlargest

from rewind.aio.store import AsyncStore
from rewind.calls.seen_events import verify_seen
from rewind.calls.steps import run_steps_async
from rewind.core.base.seen import NOTHING_SEEN, Seen
from rewind.errors import InvalidArgument
from rewind.events import Event
from rewind.tokens import Origin, make_token, parse_token
from rewind_cluster.names import shown

TIMESTAMPS = re.compile(r"[0-9]{1,20}(,[0-9]{1,20})*")
PARTITIONS_MAX = 64  # These take about 2.5 kB of a URL, of which proxies usually allow 8.


@dataclass(slots=True)
class LastSeen:
    """The last events of a context that a reader has passed, by partition."""

    origin: Origin
    events: dict[int, Seen] = field(default_factory=dict)

    @classmethod
    def parse(cls, store: AsyncStore, text: str | None = None) -> LastSeen:
        """Return the value of a parameter. One from before a recovery or restore says nothing about this cluster."""
        calls = store._calls  # noqa: SLF001 - It is no part of the public API.
        origin = calls.origin
        if not text:
            return cls(origin)
        token, _, numbers = text.rpartition("@")
        found, positions = parse_token("seen", token) if TIMESTAMPS.fullmatch(numbers) else (origin, {})
        if found != origin:
            return cls(origin)
        timestamps = numbers.split(",")
        if len(timestamps) != len(positions) or positions.keys() - calls.partitions or 0 in positions.values():
            raise InvalidArgument(f"seen {shown(text)} cannot be read; give it as a page had it")
        pairs = zip(positions.items(), timestamps, strict=True)
        return cls(origin, {partition: Seen(position, int(timestamp)) for (partition, position), timestamp in pairs})

    def add(self, event: Event) -> None:
        """Record an event that is sent."""
        if event.position > self.events.get(event.partition, NOTHING_SEEN).position:
            self.events[event.partition] = Seen(event.position, event.timestamp)

    def fields(self, count_max: int = PARTITIONS_MAX) -> dict[str, str]:
        """Return the field of a page, if there is an event. It has the newest events, which a revert loses first."""
        newest = sorted(nlargest(count_max, self.events.items(), key=lambda item: item[1].timestamp))
        token = make_token(self.origin, {partition: seen.position for partition, seen in newest})
        return {"seen": f"{token}@{','.join(str(seen.timestamp) for _, seen in newest)}"} if newest else {}

    async def check(self, store: AsyncStore) -> None:
        """Raise `EventsLost` if the cluster has lost one of the events."""
        await run_steps_async(verify_seen(self.origin, self.events, store._calls.timeout_us), store._engine)  # noqa: SLF001
