"""The identity of a group member, and its requests: heartbeat, claim, settle, read a parked event or a backlog.

A *backlog* is a range of one stream's versions that the member must read again; see `rewind.core.groups.window`.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Protocol

from rewind.core.base.request_types import FRESH, ContextRange, ReadConsistency, StreamChunk, read_range
from rewind.core.base.requests import Request, RequestTarget
from rewind.core.base.rows import Filter
from rewind.core.base.seen import Seen
from rewind.core.feed import Batch, StartPosition
from rewind.core.groups.claim import PartitionClaim
from rewind.core.groups.report import ACK_INTERVAL_US, Report, encodable
from rewind.core.groups.window import BacklogGap
from rewind.core.reading.reads import StreamRead
from rewind.core.reading.rereader import Missing
from rewind.errors import RewindError
from rewind.events import Event
from rewind.tokens import Origin
from rewind_cluster.errors import ProtocolError
from rewind_cluster.protocol.group_messages import (
    GROUP_WINDOW,
    LABEL_CHARACTERS_MAX,
    WANTED_BYTES_MAX,
    AssignmentIs,
    AttendGroup,
    Backlog,
    ClaimGroup,
    ClaimIs,
    SettledIs,
    SettleGroup,
    Wanted,
    check_ascending,
)
from rewind_cluster.protocol.ranges import AllIs
from rewind_cluster.wire import Frame, check_ranges

HEARTBEAT_TIMEOUT_US = 3_000_000  # shorter than a member's expiry; the next heartbeat lists its current claims
EVENT_BYTES_MAX = 1024 * 1024
BACKLOG_CHUNK_EVENTS = 128  # an eighth of a window, so that several backlogs are read side by side
CLAIM_TIMEOUT_US = 5_000_000
SETTLE_TIMEOUT_US = 5_000_000  # the retry after this timeout includes all newer outcomes

Frames = Sequence[Frame]


class Broker(Protocol):
    """A program that hands a member's deliveries on to workers elsewhere, as the gateway does.

    It is a member of many groups, so it bounds their memory by suspending claims, see `LocalMember.set_suspended`.
    `revoke_timeout_us`: how long a revoked partition waits for the workers. The methods run on the core's thread.
    """

    revoke_timeout_us: int

    def granted(self, claim: PartitionClaim) -> None:
        """Learn of a new claim, which is suspended."""

    def received(self, claim: PartitionClaim, batch: Batch) -> None:
        """Count a range that has arrived."""


@dataclass(frozen=True, slots=True)
class MemberSpec:
    """A member's identity and settings. `label`: its display name; `starts`: where a new group starts, by partition."""

    origin: Origin
    group: str
    member: bytes
    label: str
    coordinator: int
    starts: Mapping[int, int]
    event_filter: Filter
    max_attempts: int
    window: int = GROUP_WINDOW
    skip_expired: bool = False
    ack_interval_us: int = ACK_INTERVAL_US
    broker: Broker | None = None

    @property
    def wire_filter(self) -> Wanted:
        """The filter in the form in which members' filters are compared."""
        types = self.event_filter.types
        return Wanted(None if types is None else tuple(types), self.event_filter.prefix)


@dataclass(frozen=True, slots=True)
class PendingMember:
    """A member that has not joined yet. `start_position`, where a new group would start, must be resolved first."""

    spec: MemberSpec
    start_position: StartPosition

    def resolved_spec(self) -> MemberSpec:
        """Return the member's spec, with the resolved start positions."""
        return replace(self.spec, starts=self.start_position.positions())


def heartbeat(spec: MemberSpec, holds: Sequence[int], *, leaving: bool) -> Request:
    """Return a heartbeat request. Its result is an `AssignmentIs`. `holds`: the partitions held or being claimed."""
    # The coordinator compares the members' filters. A filter with very many types is left out, because it would not fit
    # into the request.
    is_short = sum(map(len, spec.event_filter.types or ())) <= WANTED_BYTES_MAX

    def make(number: int, deadline_us: int) -> AttendGroup:
        return AttendGroup(
            request=number,
            partition=spec.coordinator,
            context=spec.origin.context,
            group=spec.group,
            member=spec.member,
            label=encodable(spec.label, LABEL_CHARACTERS_MAX),
            holds=list(holds),
            leaving=leaving,
            deadline_us=deadline_us,
            wanted=spec.wire_filter if is_short else None,
        )

    def accept(message: AssignmentIs, _: Frames) -> AssignmentIs:
        check_ascending(message.partitions)
        return message

    text = f"attending group {spec.group!r}"
    return _to_leader(text, HEARTBEAT_TIMEOUT_US, make, AssignmentIs, accept, spec.coordinator)


def claim(spec: MemberSpec, partition: int) -> Request:
    """Return a request to claim a partition. Its result is a `ClaimIs`."""

    def make(number: int, deadline_us: int) -> ClaimGroup:
        return ClaimGroup(
            request=number,
            partition=partition,
            context=spec.origin.context,
            group=spec.group,
            member=spec.member,
            start=spec.starts[partition],
            max_attempts=spec.max_attempts,
            deadline_us=deadline_us,
        )

    def accept(message: ClaimIs, _: Frames) -> ClaimIs:
        _check_partition(message.partition, partition)
        check_ranges(message.settled)
        check_ascending(message.replays)
        return message

    text = f"claiming partition {partition} for group {spec.group!r}"
    return _to_leader(text, CLAIM_TIMEOUT_US, make, ClaimIs, accept, partition)


def settle(spec: MemberSpec, partition_claim: PartitionClaim, report: Report, seen: Seen, *, release: bool) -> Request:
    """Return a request that sends a report. Its result is a `SettledIs`."""
    partition = partition_claim.partition

    def make(number: int, deadline_us: int) -> SettleGroup:
        return SettleGroup(
            request=number,
            partition=partition,
            context=spec.origin.context,
            group=spec.group,
            epoch=partition_claim.epoch,
            settled=report.settled,
            attempts=report.attempts,
            parks=report.parks,
            replayed=report.replayed,
            release=release,
            deadline_us=deadline_us,
            waits=report.waits,
            may_wait=report.may_wait and not release,
            seen_position=seen.position,
            seen_timestamp=seen.timestamp,
        )

    def accept(message: SettledIs, _: Frames) -> SettledIs:
        _check_partition(message.partition, partition)
        check_ascending(message.unparked)
        check_ascending(message.replays)
        return message

    text = f"settling partition {partition} of group {spec.group!r}"
    return _to_leader(text, SETTLE_TIMEOUT_US, make, SettledIs, accept, partition)


def read_event(origin: Origin, partition: int, position: int, timeout_us: int) -> Request:
    """Return a request for one event, by its position. Its result is an `Event` or `Missing`.

    It goes to the leader, because another replica may not know yet that the event is erased.
    """
    request = read_range(
        origin,
        partition,
        ReadConsistency(fresh=True, at_least=position),
        timeout_us,
        Filter(),
        after=position - 1,
        count_max=1,
        bytes_max=EVENT_BYTES_MAX,
        reverse=False,
    )
    accept_range = request.accept

    def accept(message: AllIs, frames: Frames) -> Event | Missing:
        chunk: ContextRange = accept_range(message, frames)
        if not chunk.after < position <= chunk.through:
            raise ProtocolError(f"a node does not send position {position}")
        missing = Missing.EXPIRED if position <= chunk.expired else Missing.DELETED
        return next((event for event in chunk.rows.events() if event.position == position), missing)

    request.accept = accept
    return request


def read_backlog(origin: Origin, partition: int, backlog: Backlog, timeout_us: int) -> Request:
    """Return a request for the first events of a backlog. Its result is a non-empty list, or a `BacklogGap`."""
    count = min(BACKLOG_CHUNK_EVENTS, backlog.last_version - backlog.version + 1)
    read = StreamRead(
        origin, partition, backlog.stream, FRESH, timeout_us, after=backlog.version - 1, limit=count, reverse=False
    )
    request = read.next_request()
    assert request is not None
    accept_chunk = request.accept

    def accept(message: Any, frames: Frames) -> list[Event] | BacklogGap:
        chunk: StreamChunk = accept_chunk(message, frames)
        if gap := _backlog_gap(backlog, chunk):
            return gap
        try:
            events = read.accept(chunk)
        except RewindError as error:
            raise ProtocolError(str(error)) from error
        if not events:
            raise ProtocolError(f"a node does not send version {backlog.version}")
        return events

    request.accept = accept
    return request


def _backlog_gap(backlog: Backlog, chunk: StreamChunk) -> BacklogGap | None:
    """Return the gap at the beginning of a backlog, if a chunk of its stream shows one.

    Either the stream has lost its first events, by truncation or expiry, or it has expired whole (it is *forgotten*).
    In the second case the chunk may describe a new stream of the same name, whose versions start at 1 again.
    `backlog.exact` is added as 0 or 1. It is true if `backlog.position` is that of the backlog's first event, and false
    if it is only a lower bound.
    """
    # Suppose that the backlog's position has expired. Then so have all versions before the backlog, and its first
    # version too if the position is exact. A stream that still has one of them, or that ends before the backlog does,
    # cannot be the stream that the backlog was made for.
    is_forgotten = backlog.position <= chunk.expired and (
        chunk.version < backlog.last_version or chunk.first_version < backlog.version + backlog.exact
    )
    if is_forgotten:  # The whole stream has expired. A new stream of that name has only later positions.
        return BacklogGap(Missing.EXPIRED, chunk.first_version, chunk.expired + 1, chunk.version)
    # The backlog's position must not have expired either. If it has, a stream that begins with the backlog's version
    # may be a new stream of that name which has lost its start.
    if backlog.version >= chunk.first_version and backlog.position > chunk.expired:
        return None
    # Events that are both expired and truncated may have expired first, which the group must not miss silently.
    has_expired = backlog.position <= chunk.expired or chunk.first_version != chunk.truncated
    cause = Missing.EXPIRED if has_expired else Missing.DELETED
    return BacklogGap(cause, chunk.first_version, max(backlog.position, chunk.expired + 1))


def _to_leader(text: str, timeout_us: int, make: Any, answer: type[Any], accept: Any, partition: int) -> Request:
    return Request(text, timeout_us, make, answer, accept, target=RequestTarget.LEADER, partition=partition)


def _check_partition(answered: int, requested: int) -> None:
    if answered != requested:
        raise ProtocolError(f"a node answered for partition {answered}, not {requested}")
