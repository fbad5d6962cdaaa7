"""Recording of one application's operations in the history, each from start to end.

A restarted machine is a new client in the history, because its core is new. Numbers count a client's submissions;
`operations` maps them back to the plan.
"""

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from hashlib import blake2b
from uuid import UUID

from histories.group_history import GroupRequestDone, MemberDone
from histories.history import AppendDone, ContextDone, MarkDone, Outcome, Part, ReadDone, ScanDone, SeenEvent
from histories.ordering import OrderedScanDone
from histories.recording import append_done, part_of, seen_event

from rewind.core.appends.append import Append
from rewind.errors import (
    AccessDenied,
    ContextNotFound,
    CrossPartition,
    DuplicateEventId,
    InvalidArgument,
    ProtocolError,
    RewindError,
    StaleMark,
    TooLarge,
)
from rewind.events import AppendResult, Event, NewEvent
from simulator.clients.operations import TENANT
from simulator.plan import Operation
from simulator.world import World

LIVES_MAX = 1000  # of one machine: its clients are numbered from 1,000 times its own number on
REPEATING = 500  # what is added to a client's number for the appends that it makes again
EVENT_TYPES = ("Happened", "Happened", "Happened", "Noted", "Counted")
NEVER_DUE = (AccessDenied, ContextNotFound, CrossPartition, InvalidArgument, TooLarge)  # nothing here asks for these

Answer = AppendResult | Sequence[AppendResult] | RewindError | None
Tag = tuple[int, int]  # a client of the history, and the number of its operation


@dataclass(frozen=True, slots=True)
class OpenAppend:
    """An append in flight."""

    operation: Operation
    context: int
    partition: int
    begun_us: int
    parts: tuple[Part, ...]
    again_after: int = 0
    mark: tuple[str, int] | None = None


@dataclass(frozen=True, slots=True)
class OpenRead:
    """A read or version request in flight."""

    operation: Operation
    context: int
    partition: int
    begun_us: int
    after: int = 0
    limit: int | None = None
    reverse: bool = False
    fresh: bool = True
    at_least: int = 0
    before: int | None = None


@dataclass(frozen=True, slots=True)
class OpenScan:
    """A `read_all` in flight, or a subscription that is starting. Its consumer records the result."""

    operation: Operation


Opened = OpenAppend | OpenRead | OpenScan


@dataclass(slots=True)
class Records:
    """The records of all applications of a run. `surprises`: errors that nothing in a run should cause."""

    appends: list[AppendDone] = field(default_factory=list)
    reads: list[ReadDone] = field(default_factory=list)
    scans: list[ScanDone] = field(default_factory=list)
    ordered_scans: list[OrderedScanDone] = field(default_factory=list)
    members: list[MemberDone] = field(default_factory=list)
    group_requests: list[GroupRequestDone] = field(default_factory=list)
    marks: list[MarkDone] = field(default_factory=list)
    contexts: list[ContextDone] = field(default_factory=list)
    operations: dict[Tag, Operation] = field(default_factory=dict)
    surprises: list[str] = field(default_factory=list)
    counts: Counter[str] = field(default_factory=Counter)  # by kind and outcome


class Recorder:
    """Records what one machine's application does."""

    def __init__(self, world: World, machine: int, records: Records) -> None:
        self.open: dict[Tag, Opened] = {}
        self._world = world
        self._records = records
        self._client = machine * LIVES_MAX
        self._numbers = 0

    @property
    def client(self) -> int:
        """The number of the client of the history that the machine is at the moment."""
        return self._client

    def _begin(self, opened: Opened) -> Tag:
        self._numbers += 1
        tag = self._client, self._numbers
        self.open[tag] = opened
        self._records.operations[tag] = opened.operation
        operation = opened.operation
        self._world.note("begin", client=tag[0], number=tag[1], operation=operation.number, what=operation.kind)
        return tag

    def _end(self, tag: Tag, outcome: str) -> Opened:
        opened = self.open.pop(tag)
        self._records.counts[f"{opened.operation.kind} {outcome}"] += 1
        self._world.note("end", client=tag[0], number=tag[1], outcome=outcome)
        return opened

    def _record_if_unexpected(self, tag: Tag, error: RewindError | None) -> None:
        operation = self._records.operations[tag]
        if isinstance(error, ContextNotFound) and operation.arguments["context"] == TENANT:
            return  # `histories.contexts` checks whether it was deleted
        if isinstance(error, DuplicateEventId) and operation.kind == "idempotent":
            return  # `histories.idempotency` checks whether that is so
        if isinstance(error, NEVER_DUE):
            self._records.surprises.append(f"operation {operation.number}: {type(error).__name__}: {error}")

    # Appends.

    def begin_append(
        self, operation: Operation, append: Append, parts: Sequence[tuple[str, list[NewEvent], int]]
    ) -> Tag:
        """Record that an append is handed to the core."""
        recorded = tuple(part_of(stream, expected, events) for stream, events, expected in parts)
        now_us, mark = self._world.now_us, next(iter((append.marks or {}).items()), None)
        return self._begin(OpenAppend(operation, append.origin.context, append.partition, now_us, recorded, mark=mark))

    def repeat_append(self, tag: Tag) -> Tag:
        """Record the retry of an append and return its new tag. It is still one append, to be stored at most once.

        It is attributed to another client, because it can be stored after appends that were submitted later.
        """
        opened = self.open[tag]
        assert isinstance(opened, OpenAppend)
        self.open[tag] = replace(opened, again_after=self._numbers)
        if tag[0] % LIVES_MAX >= REPEATING:
            return tag
        again = tag[0] + REPEATING, tag[1]
        self.open[again] = self.open.pop(tag)
        self._records.operations[again] = self._records.operations[tag]
        return again

    def end_append(self, tag: Tag, append: Append) -> None:
        """Record how an append ended."""
        answer = append.result if append.error is None else append.error
        self._settle(tag, answer, self._world.now_us)
        self._record_if_unexpected(tag, append.error)

    def _settle(self, tag: Tag, answer: Answer, ended_us: int | None) -> None:
        opened = self.open[tag]
        assert isinstance(opened, OpenAppend)
        done = append_done(*tag, opened.context, opened.partition, opened.begun_us, ended_us, opened.parts, answer)
        if opened.operation.kind == "idempotent":
            done = replace(done, idempotent=True, duplicate=isinstance(answer, DuplicateEventId))
        if opened.parts:
            self._records.appends.append(replace(done, again_after=opened.again_after))
        actual = answer.actual if isinstance(answer, StaleMark) else None
        if opened.mark is not None:
            who = *tag, opened.context, opened.partition, opened.begun_us, ended_us
            event = opened.parts[0].events[0].id if opened.parts else ""
            self._records.marks.append(MarkDone(*who, *opened.mark, done.outcome, actual, event))
        self._end(tag, "stale" if actual is not None else "duplicate" if done.duplicate else done.outcome)

    # Reads.

    def begin_read(
        self,
        operation: Operation,
        context: int,
        partition: int,
        *,
        after: int = 0,
        limit: int | None = None,
        reverse: bool = False,
        at_least: int = 0,
        before: int | None = None,
    ) -> Tag:
        """Record that a read or version request is passed to the core, or sent directly."""
        fresh = operation.arguments.get("consistency", "linearizable") == "linearizable"
        now_us = self._world.now_us
        return self._begin(
            OpenRead(operation, context, partition, now_us, after, limit, reverse, fresh, at_least, before)
        )

    def require_fresh(self, tag: Tag) -> None:
        """Have an open read checked as a linearizable one."""
        self.open[tag] = replace(self._opened_read(tag), fresh=True)

    def end_version(self, tag: Tag, version: int) -> None:
        """Record the reply to a version request."""
        self._read(tag, (), version, self._opened_read(tag).limit, 0)

    def end_mark(self, tag: Tag, value: int) -> None:
        """Record the answer to a read of a tracking mark."""
        opened = self._opened_read(tag)
        who = *tag, opened.context, opened.partition, opened.begun_us, self._world.now_us
        self._records.marks.append(MarkDone(*who, opened.operation.arguments["mark"], 0, Outcome.OK, value))
        self._end(tag, "ok")

    def end_read(self, tag: Tag, events: Sequence[Event], seen: int, *, more: bool) -> None:
        """Record the events read; `more` means that the reader stopped before the end."""
        limit = len(events) if more else self._opened_read(tag).limit
        self._read(tag, tuple(map(seen_event, events)), None, limit, seen)

    def fail_read(self, tag: Tag, error: RewindError | None) -> None:
        """Record that a read got no answer: the history leaves it out."""
        self._end(tag, "unanswered")
        self._record_if_unexpected(tag, error)

    def _opened_read(self, tag: Tag) -> OpenRead:
        opened = self.open[tag]
        assert isinstance(opened, OpenRead)
        return opened

    def _read(self, tag: Tag, events: tuple[SeenEvent, ...], version: int | None, limit: int | None, seen: int) -> None:
        opened = self._opened_read(tag)
        stream = opened.operation.arguments["stream"]
        done = ReadDone(
            *tag,
            opened.context,
            opened.partition,
            opened.begun_us,
            self._world.now_us,
            stream,
            opened.after,
            limit,
            opened.reverse,
            opened.fresh,
            opened.at_least,
            seen,
            events,
            version,
            opened.before,
        )
        self._records.reads.append(done)
        self._end(tag, "ok")

    # Subscriptions and `read_all`.

    def begin_scan(self, operation: Operation) -> Tag:
        """Record that a subscription or a `read_all` is asked for."""
        return self._begin(OpenScan(operation))

    def end_scan(self, tag: Tag) -> None:
        """Record that a subscription has begun, or that a `read_all` has ended."""
        self._end(tag, "ok")

    def fail_scan(self, tag: Tag, error: RewindError | None) -> None:
        """Record that a subscription could not begin, or that a `read_all` was broken off."""
        self._end(tag, "unanswered")
        if isinstance(error, ProtocolError):
            self.surprise(tag, error)  # chunks that do not join
        self._record_if_unexpected(tag, error)

    def was_read(self, done: ReadDone) -> None:
        """Record a read that was a step of another operation."""
        self._records.reads.append(done)

    def scanned(self, done: ScanDone) -> None:
        """Record the events that a consumer received from one partition."""
        self._records.scans.append(done)
        self._records.counts["events consumed"] += len(done.events)
        through = done.marks[-1].through if done.marks else done.newest
        who = {"client": done.client, "number": done.number, "partition": done.partition}
        self._world.note("scanned", **who, events=len(done.events), after=done.after, through=through)

    def scanned_in_order(self, done: OrderedScanDone) -> None:
        """Record the events that an ordered reader received from all partitions."""
        self._records.ordered_scans.append(done)
        self._records.counts["events read in order"] += len(done.events)

    def was_member(self, done: MemberDone) -> None:
        """Record a group member's deliveries in one partition."""
        self._records.members.append(done)
        counts = self._records.counts
        counts["deliveries"] += len(done.handed)
        for handed in done.handed:
            counts[f"deliveries {handed.verdict or 'left'}{'' if handed.counts else ' in vain'}"] += 1
        who = {"client": done.client, "number": done.number, "partition": done.partition, "member": done.member}
        self._world.note("was-member", **who, group=done.group, handed=len(done.handed))

    def used_context(self, done: ContextDone) -> None:
        """Record what became of a context that may be deleted."""
        self._records.contexts.append(done)
        self._records.counts[f"context {done.event}"] += 1
        self._world.note("context", client=done.client, context=done.context, event=str(done.event))

    def surprise(self, tag: Tag, error: RewindError) -> None:
        """Record that a subscription or a membership ended by itself."""
        operation = self._records.operations[tag]
        self._records.surprises.append(f"operation {operation.number}: {type(error).__name__}: {error}")

    # The end of a machine's life.

    def abandon_all(self) -> None:
        """Record that the machine went down, so that its calls in flight got no result."""
        for tag, opened in list(self.open.items()):
            if isinstance(opened, OpenAppend):
                self._settle(tag, None, None)
            else:
                self._end(tag, "unanswered")
        self._client += 1
        self._numbers = 0


def new_events(seed: int, operation: Operation, place: int, part: int, count: int) -> list[NewEvent]:
    """Return the events of a part of an append: the same IDs and contents, however often they are asked for."""
    events = []
    source = operation.arguments.get("command", operation.number)
    for number in range(count):
        name = f"{seed}/{source}/{place}/{part}/{number}"
        event_id = UUID(bytes=blake2b(name.encode(), digest_size=16).digest())
        padding = b"." * operation.arguments["padding_bytes"] + b"!" * operation.arguments.get("altered", 0)
        metadata = {"operation": source} if number % 2 else None
        kind = EVENT_TYPES[(source + number) % len(EVENT_TYPES)]
        events.append(NewEvent(kind, name.encode() + padding, event_id, metadata))
    return events
