"""The unsettled events of one claimed partition, in a queue for each stream, within a fixed amount of memory.

That memory is the *window*. An event is unsettled, or *open*, until it is acknowledged or parked (dead-lettered).

A stream that makes no progress must not fill the window, or it would block the others (head-of-line blocking). So all
but the first of its events can be evicted. The stream then has a *backlog*: a range of versions that is read from the
log again when its turn has come. Later events of the stream only extend that range. While the first event waits for a
retry, its data can be dropped too, and read again later.

A stream whose events have all expired is *forgotten*. A *successor* is a new stream of the same name, whose versions
start at 1 again. A *replayed* event is a parked one that an operator has asked to redeliver; it is in no backlog.
"""

from collections import deque
from dataclasses import dataclass
from enum import Enum
from itertools import pairwise

from msgspec.structs import replace

from rewind.core.reading.rereader import CopyLease, Missing
from rewind.events import Event
from rewind_cluster.protocol.group_messages import BACKLOGS_BYTES_MAX, Backlog, backlog_bytes

OPEN_BYTES_MAX = 4 * 1024 * 1024  # this bounds the content of unsettled events; as much again can be in transit


class EventState(Enum):
    """The state of an event in the window. An event enters as `QUEUED`, and only `PartitionClaim` changes its state.

        from        to          caused by    when
        QUEUED      (advance)   the claim    the event has become the first of its stream
        QUEUED      ANNOUNCING  take         the event is the next suspect, and no other event is ready
        QUEUED      (evicted)   the claim    the window is full, and the event is not the first of its stream
        ANNOUNCING  READY       the cluster  the report with the announcement is confirmed
        READY       DELIVERED   take         the event's turn has come
        READY       SETTLED     the claim    the event was read again, and no longer exists
        DELIVERED   SETTLED     ack          always
        DELIVERED   WAITING     nack, fail   the event will be retried
        DELIVERED   PARKING     nack, fail   the event will not be retried
        DELIVERED   PARKING     park         always
        WAITING     (advance)   tick         the delay before a retry is over
        WAITING     PARKING     tick         the delay before another request to park the event is over
        LOADING     (advance)   end_read     the event's data has arrived
        LOADING     SETTLED     end_read     the event no longer exists
        PARKING     SETTLED     the cluster  the event is parked
        PARKING     WAITING     the cluster  there is no room to park the event

    To *advance* is to take the first of these states that applies: `PARKING` if no attempt is left, `WAITING` if a
    delay remains, `LOADING` if the data was dropped, `QUEUED` for a suspect, `ANNOUNCING` if the attempt must be
    announced, and otherwise `READY`. See `rewind.core.groups.poison` for suspects and announcements.
    """

    QUEUED = "behind another event of its stream, or another suspect"
    READY = "may be handed out"
    DELIVERED = "with the application"
    WAITING = "until its delay is over"
    LOADING = "its data is read again"
    ANNOUNCING = "the request to redeliver it is in flight"
    PARKING = "the request to park it is in flight"
    SETTLED = "acknowledged or parked"


@dataclass(frozen=True, slots=True)
class BacklogGap:
    """The missing beginning of a backlog. What is left begins with `version`, at `position` or later.

    `last_version` is set if the whole stream has expired. It is then the version of a new stream of that name, or 0.
    """

    cause: Missing
    version: int
    position: int
    last_version: int | None = None


@dataclass(slots=True, eq=False)
class OpenEvent:
    """An unsettled event in the window. `attempts`: how often it has failed. `lease`: see `rewind.core.copies`."""

    event: Event
    position: int
    lease: CopyLease
    attempts: int = 0
    replayed: bool = False
    state: EventState = EventState.QUEUED
    due_us: int = 0
    reason: str | None = None  # why it is parked
    suspect: bool = False  # it may have crashed a consumer
    loaded: bool = True  # false while the data of `event` is dropped
    consumer_id: int | None = None  # the thread or task that it was delivered to
    began_us: int = 0  # in a pool, when the application began its work on the last delivery
    number: int = 0  # its place in the order of the member's deliveries
    batch_size: int = 0  # 0 unless `poll` has delivered it


def content_bytes(event: Event) -> int:
    """Return the size of an event's data and metadata."""
    return len(event.data) + len(event.packed_metadata or b"")


class Window[E: OpenEvent]:
    """The open events of a claim: about `size` at most, and twice as many while backlogs are read.

    `open`: the events by position. `queues`: the events of each stream, of which only the first can be delivered.
    `unread`: the part of each stream's backlog that is not in its queue. Once a backlog's last events are in the queue,
    the backlog's entry in `unread` stays as an empty range, with `version` beyond `last_version`. `size_bytes`: the
    open events' content.
    """

    def __init__(self, size: int, backlogs: list[Backlog], bytes_max: int = OPEN_BYTES_MAX) -> None:
        self.open: dict[int, E] = {}
        self.queues: dict[str, deque[E]] = {}
        self.unread = {backlog.stream: backlog for backlog in backlogs}
        self._newest: dict[str, tuple[int, int]] = {}  # The position and version of each backlog's last added event.
        self._size = size
        self.size_bytes = 0
        self._bytes_max = bytes_max

    @property
    def has_room(self) -> bool:
        """Whether one more event of the partition may be added."""
        return len(self.open) + len(self.unread) < self._size and self.size_bytes < self._bytes_max

    @property
    def has_room_to_read(self) -> bool:
        """Whether evicted events may be read back. They have extra room, because waiting events may fill the rest."""
        return len(self.open) < 2 * self._size and self.size_bytes < 2 * self._bytes_max

    def add(self, held: E) -> bool:
        """Queue an event, and return whether it is the first of its stream."""
        self.open[held.position] = held
        event = held.event
        self.size_bytes += content_bytes(event)
        queue = self.queues.get(event.stream)
        if queue is None:
            self.queues[event.stream] = deque((held,))
        else:
            queue.append(held)
        return queue is None

    def remove(self, held: E) -> E | None:
        """Remove a settled event, and return the next one of its stream if that is queued."""
        stream = held.event.stream
        self._forget(held)
        queue = self.queues[stream]
        first = queue.popleft()
        assert first is held
        if stream in self.unread:
            self._end_backlog(stream)
        if queue:
            return queue[0]
        del self.queues[stream]
        return None

    def _forget(self, held: E) -> None:
        del self.open[held.position]
        self.size_bytes -= content_bytes(held.event)

    # ── backlogs ────────────────────────────────────────────────────────────────────────────────────────────────────

    def evict(self, stream: str) -> list[E]:
        """Make a stream's queued events part of its backlog, and return them, or nothing if that is not possible.

        The first event stays in the queue. It is returned too, because the cluster's copy of the backlog includes it.
        """
        queue = self.queues[stream]
        events = [held for held in queue if not held.replayed]
        evicted = events[1:]
        known = self.unread.get(stream)
        if not evicted or (known is None and backlog_bytes([*self.unread, stream]) > BACKLOGS_BYTES_MAX):
            return []
        # A backlog is one range of versions, so it cannot hold both a forgotten stream and its successor.
        if any(earlier.event.version >= later.event.version for earlier, later in pairwise(events)):
            return []
        first = evicted[0].event
        last_version = evicted[-1].event.version if known is None else known.last_version
        self.unread[stream] = Backlog(stream, first.version, last_version, first.position, exact=True)
        self.queues[stream] = deque(held for held in queue if held.replayed or held.position < first.position)
        for held in evicted:
            self._forget(held)
        return events

    def is_successor(self, event: Event) -> bool:
        """Return whether an event belongs to the successor of the stream that has the backlog.

        Within one stream, versions rise with positions. So an event that lies later in the log without a higher
        version must be from a new stream. If `exact` is true, the event is compared with the backlog's first event: a
        higher position, and at most its version. Otherwise the backlog's position is only a lower bound, and the test
        is: at least that position, and a version below the backlog's.
        """
        backlog = self.unread[event.stream]
        return event.position >= backlog.position + backlog.exact and event.version < backlog.version + backlog.exact

    def extend_backlog(self, event: Event) -> None:
        """Extend a stream's backlog to include an event, unless `skip` has already moved the backlog past it."""
        backlog = self.unread[event.stream]
        self._newest[event.stream] = event.position, event.version
        if event.version > backlog.last_version and event.position >= backlog.position:
            self.unread[event.stream] = replace(backlog, last_version=event.version)

    def end_backlog_before(self, event: Event) -> None:
        """Remove an event and all later ones from the backlog of its stream."""
        self.unread[event.stream] = replace(self.unread[event.stream], last_version=event.version - 1)
        self._end_backlog(event.stream)

    def mark_read(self, last: Event) -> None:
        """Record that a backlog was read up to an event."""
        backlog = self.unread[last.stream]
        self.unread[last.stream] = replace(backlog, version=last.version + 1, position=last.position + 1, exact=False)
        self._end_backlog(last.stream)

    def skip(self, stream: str, gap: BacklogGap) -> None:
        """Move the beginning of a stream's backlog past events that are deleted or expired.

        If the whole stream has expired, the backlog covers its successor from now on, and so gets a new last version.
        """
        last_version = self.unread[stream].last_version if gap.last_version is None else gap.last_version
        # Events of the stream's successor may have been added since the read that found the gap.
        position, version = self._newest.get(stream, (0, 0))
        if position >= gap.position:
            last_version = max(last_version, version)
        self.unread[stream] = Backlog(stream, gap.version, last_version, gap.position, exact=False)
        self._end_backlog(stream)

    def _end_backlog(self, stream: str) -> None:
        """Drop a stream's backlog if all its events were read and settled."""
        backlog = self.unread[stream]
        if backlog.version > backlog.last_version and self._first_event(stream) is None:
            del self.unread[stream]
            self._newest.pop(stream, None)

    def backlogs(self) -> list[Backlog]:
        """Return the backlogs as the cluster keeps them: each from the first unsettled event of its stream on."""
        return [
            backlog
            if (first := self._first_event(stream)) is None
            else Backlog(stream, first.version, backlog.last_version, first.position, exact=True)
            for stream, backlog in self.unread.items()
        ]

    def _first_event(self, stream: str) -> Event | None:
        return next((held.event for held in self.queues.get(stream, ()) if not held.replayed), None)

    # ── data of waiting events ──────────────────────────────────────────────────────────────────────────────────────

    @property
    def is_at_byte_limit(self) -> bool:
        """Whether the content of the open events leaves no room."""
        return self.size_bytes >= self._bytes_max

    def unload(self, held: E) -> None:
        """Drop the content of a waiting event, if the window is at its byte limit."""
        if self.is_at_byte_limit and content_bytes(held.event):
            self.drop_copy(held)
            held.loaded = False

    def drop_copy(self, held: E) -> None:
        """Drop the content of an event in any state. It then counts as outdated, so a delivery reads it again."""
        self.size_bytes -= content_bytes(held.event)
        held.event, held.lease = held.event._replace(data=b"", packed_metadata=None), CopyLease(0)

    def load(self, held: E, event: Event, lease: CopyLease) -> None:
        """Replace an event by a copy that was read again."""
        self.size_bytes += content_bytes(event) - content_bytes(held.event)
        held.event, held.lease, held.loaded = event, lease, True
