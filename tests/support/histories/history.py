"""Histories: the operations that clients ran on a cluster, with their times and results.

Real processes and the simulator write the same records, and `histories.checker` compares them with the replicas' logs.
Times are integer microseconds of one monotonic clock. Records are saved as JSON Lines.

A client is one session, so a restarted machine is a new client with a new number. Its operations are numbered in
submission order, however many are in flight.
"""

import dataclasses
import json
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from enum import StrEnum
from itertools import chain
from typing import Any, NamedTuple

from histories.group_history import (
    GroupRequestDone,
    MemberDone,
    RecordedDelivery,
    pack_group_request,
    unpack_group_request,
)

ANY = -1  # `expected` of an append that takes whatever version the stream has


class Outcome(StrEnum):
    """The result of an append, as its client saw it."""

    OK = "ok"
    REFUSED = "refused"  # another version was expected: it was not written and never will be
    FAILED = "failed"  # definitely not written, for any other reason
    UNKNOWN = "unknown"  # in doubt: it may have been written, or may yet be; also if the client crashed first


class EventContent(NamedTuple):
    """An event as it was appended. `id`: 32 hexadecimal digits. `digest`: see `histories.recording.digest_of`.

    This and the following records are named tuples for speed: the checker compares hundreds of thousands.
    """

    id: str
    digest: str


class Part(NamedTuple):
    """The events that an append adds to one stream."""

    stream: str
    expected: int
    events: tuple[EventContent, ...]


class Place(NamedTuple):
    """The version, position and timestamp of a part's last event."""

    version: int
    position: int
    timestamp: int


class Refusal(NamedTuple):
    """A version conflict as reported to the client: `stream` has version `actual`, not `expected`."""

    stream: str
    expected: int
    actual: int


class SeenEvent(NamedTuple):
    """An event as it was read, or as it is stored in a log."""

    version: int
    position: int
    timestamp: int
    id: str
    digest: str


class ScannedEvent(NamedTuple):
    """An event as a subscription or `read_all` gave it, or as it is stored in its context."""

    stream: str
    version: int
    position: int
    timestamp: int
    id: str
    digest: str


class Mark(NamedTuple):
    """A checkpoint at one moment: `events` events had been received, and it covered all up to position `through`."""

    at_us: int
    events: int
    through: int


@dataclass(frozen=True, slots=True)
class AppendDone:
    """An append and its result. `places`: one for each part if `outcome` is OK. `refusal`: set if it is REFUSED.

    `ended_us` is None if the client never got a result. An append with an unknown outcome can take effect after it.
    `again_after`: for a resubmitted append, the client's latest operation number at its last attempt. `idempotent`: it
    was made with that option. `duplicate`: it failed with `DuplicateEventId`.
    """

    client: int
    number: int
    context: int
    partition: int
    begun_us: int
    ended_us: int | None
    parts: tuple[Part, ...]
    outcome: Outcome
    places: tuple[Place, ...] = ()
    refusal: Refusal | None = None
    again_after: int = 0
    idempotent: bool = False
    duplicate: bool = False


@dataclass(frozen=True, slots=True)
class ReadDone:
    """A completed read of a stream, or of its version.

    A stream read has `events` in the order received, and `version` is None. A version read has `version`. Unanswered
    reads prove nothing and are not recorded, nor are those that the reader abandoned before `limit`. `fresh`: it is
    linearizable; otherwise any replica can answer. `at_least`: the position in the context that it had to wait for, 0
    for none. `seen`: the position in the response's token, 0 if unknown.
    """

    client: int
    number: int
    context: int
    partition: int
    begun_us: int
    ended_us: int
    stream: str
    after: int = 0
    limit: int | None = None
    reverse: bool = False
    fresh: bool = True
    at_least: int = 0
    seen: int = 0
    events: tuple[SeenEvent, ...] = ()
    version: int | None = None
    before: int | None = None


@dataclass(frozen=True, slots=True)
class ScanDone:
    """The events that one run of a subscription, or a `read_all`, received from one partition after position `after`.

    Either can have been abandoned early. `marks`: its checkpoints in order, none in reverse. `newest`: the context's
    newest position in the partition as reported, None if it was not: the start of NOW or of a reverse `read_all`, or
    the end of a forward one. That report is linearizable if `fresh`, and had to wait for `at_least`. `whole`: a
    `read_all` reached the end, not its `limit`. `stream`, `version`: a stream subscription's stream and start.
    """

    client: int
    number: int
    context: int
    partition: int
    begun_us: int
    ended_us: int
    after: int
    events: tuple[ScannedEvent, ...] = ()
    marks: tuple[Mark, ...] = ()
    newest: int | None = None
    types: tuple[str, ...] | None = None
    prefix: str = ""
    limit: int | None = None
    reverse: bool = False
    fresh: bool = True
    at_least: int = 0
    whole: bool = False
    stream: str = ""
    version: int = 0


@dataclass(frozen=True, slots=True)
class MarkDone:
    """An append that was to advance the tracking mark `name` to `value`, or with `value` 0 a read of that mark.

    `actual`: the value that a read or a `StaleMark` reported. `event`: the ID of the append's first event, "" if it
    has none. An append with events is in the history as an `AppendDone` too.
    """

    client: int
    number: int
    context: int
    partition: int
    begun_us: int
    ended_us: int | None
    name: str
    value: int
    outcome: Outcome
    actual: int | None = None
    event: str = ""


class ContextEvent(StrEnum):
    """A client's operation on a context, or its observation of one."""

    OPENED = "opened"  # created, or found by its name
    MAYBE_DELETED = "maybe deleted"  # a deletion was sent
    DELETED = "deleted"  # a deletion was acknowledged
    MISSING = "missing"  # a call got `ContextNotFound`


@dataclass(frozen=True, slots=True)
class ContextDone:
    """An operation on the context with the number `context`. Its `partition` is 0."""

    client: int
    number: int
    context: int
    partition: int
    begun_us: int
    ended_us: int
    name: str
    event: ContextEvent


Operation = AppendDone | ReadDone | ScanDone | MemberDone | GroupRequestDone | MarkDone | ContextDone


@dataclass(slots=True)
class History:
    """All operations on one cluster, in any order."""

    appends: list[AppendDone] = field(default_factory=list)
    reads: list[ReadDone] = field(default_factory=list)
    scans: list[ScanDone] = field(default_factory=list)
    members: list[MemberDone] = field(default_factory=list)
    group_requests: list[GroupRequestDone] = field(default_factory=list)
    marks: list[MarkDone] = field(default_factory=list)
    contexts: list[ContextDone] = field(default_factory=list)

    def add(self, operation: Operation) -> None:
        """Add a finished operation."""
        if isinstance(operation, AppendDone):
            self.appends.append(operation)
        elif isinstance(operation, ReadDone):
            self.reads.append(operation)
        elif isinstance(operation, ScanDone):
            self.scans.append(operation)
        elif isinstance(operation, MemberDone):
            self.members.append(operation)
        elif isinstance(operation, MarkDone):
            self.marks.append(operation)
        elif isinstance(operation, ContextDone):
            self.contexts.append(operation)
        else:
            self.group_requests.append(operation)

    def __iter__(self) -> Iterator[Operation]:
        return chain(self.appends, self.reads, self.scans, self.members, self.group_requests, self.marks, self.contexts)

    def __len__(self) -> int:
        return sum(1 for _ in self)

    def lines(self) -> Iterator[str]:
        """Yield each operation as a line of JSON, without the newline."""
        yield from (_line("append", operation) for operation in self.appends)
        yield from (_line("read", operation) for operation in self.reads)
        yield from (_line("scan", operation) for operation in self.scans)
        yield from (_line("member", operation) for operation in self.members)
        yield from (_line("group_request", operation) for operation in self.group_requests)
        yield from (_line("mark", operation) for operation in self.marks)
        yield from (_line("context", operation) for operation in self.contexts)

    @classmethod
    def of_lines(cls, lines: Iterable[str]) -> History:
        """Return the history that `lines` wrote."""
        history = cls()
        for line in lines:
            fields: dict[str, Any] = json.loads(line)
            history.add(_OF_FIELDS[fields.pop("kind")](fields))
        return history


def _line(kind: str, operation: Operation) -> str:
    fields = {each.name: getattr(operation, each.name) for each in dataclasses.fields(operation)}
    if isinstance(operation, GroupRequestDone):
        fields["record"] = pack_group_request(operation.record)
    return json.dumps({"kind": kind} | fields, separators=(",", ":"), ensure_ascii=False)  # named tuples are arrays


def _append(fields: dict[str, Any]) -> AppendDone:
    refusal = fields["refusal"]
    return AppendDone(
        **fields
        | {
            "outcome": Outcome(fields["outcome"]),
            "parts": tuple(
                Part(stream, expected, tuple(EventContent(*event) for event in events))
                for stream, expected, events in fields["parts"]
            ),
            "places": tuple(Place(*place) for place in fields["places"]),
            "refusal": None if refusal is None else Refusal(*refusal),
        }
    )


def _read(fields: dict[str, Any]) -> ReadDone:
    return ReadDone(**fields | {"events": tuple(SeenEvent(*event) for event in fields["events"])})


def _scan(fields: dict[str, Any]) -> ScanDone:
    types = fields["types"]
    return ScanDone(
        **fields
        | {
            "events": tuple(ScannedEvent(*event) for event in fields["events"]),
            "marks": tuple(Mark(*mark) for mark in fields["marks"]),
            "types": None if types is None else tuple(types),
        }
    )


def _member(fields: dict[str, Any]) -> MemberDone:
    types = fields["types"]
    handed = tuple(RecordedDelivery(*each) for each in fields["handed"])
    return MemberDone(**fields | {"handed": handed, "types": None if types is None else tuple(types)})


def _group_request(fields: dict[str, Any]) -> GroupRequestDone:
    attempts = tuple((position, count) for position, count in fields["attempts"])
    return GroupRequestDone(**fields | {"record": unpack_group_request(fields["record"]), "attempts": attempts})


_OF_FIELDS: dict[str, Callable[[dict[str, Any]], Operation]] = {
    "append": _append,
    "read": _read,
    "scan": _scan,
    "member": _member,
    "group_request": _group_request,
    "mark": lambda fields: MarkDone(**fields | {"outcome": Outcome(fields["outcome"])}),
    "context": lambda fields: ContextDone(**fields | {"event": ContextEvent(fields["event"])}),
}
