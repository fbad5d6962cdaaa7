"""Client journals: unbuffered records of each operation, which survive a killed process, and their reader.

An append is recorded before it is sent, and again when it completes. Without the second record its outcome is unknown.
A subscription's events are recorded one by one, each with the checkpoint at that time. An ack, nack or park is recorded
before the client library is called. Each record is a line of JSON, written with one `O_APPEND` write. Client IDs are
unique, also across replaced processes.
"""

import json
import os
import threading
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable
from dataclasses import astuple, dataclass, field
from pathlib import Path
from typing import Any

from histories.group_history import (
    GroupRequestDone,
    MemberDone,
    RecordedDelivery,
    pack_group_request,
    unpack_group_request,
)
from histories.history import (
    AppendDone,
    EventContent,
    History,
    Mark,
    MarkDone,
    Outcome,
    Part,
    Place,
    ReadDone,
    Refusal,
    ScanDone,
    ScannedEvent,
    SeenEvent,
)

from chaos.deletions.calls import DeletionCalls

Tag = tuple[int, int]  # a client, and the number of its operation
Line = list[Any]


class Journal:
    """The writer's side. Any thread may write."""

    def __init__(self, path: Path) -> None:
        self._file = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o644)
        self._lock = threading.Lock()

    def write(self, kind: str, *fields: Any) -> None:
        """Write one record."""
        line = json.dumps([kind, *fields], separators=(",", ":"), ensure_ascii=False).encode() + b"\n"
        with self._lock:  # a line can exceed the size of an atomic write, and lines must not interleave
            os.write(self._file, line)

    def group_request(self, client: int, index: int, request: GroupRequestDone) -> None:
        """Record a consumer group request when it is sent."""
        who = client, index, request.context, request.partition, request.begun_us
        self.write("group_request", *who, pack_group_request(request.record))

    def answered(self, client: int, index: int, request: GroupRequestDone) -> None:
        """Record the reply to a consumer group request."""
        self.write(
            "answered", client, index, request.ended_us, request.taken, request.epoch, request.attempts, request.refused
        )


@dataclass(slots=True)
class _OpenScan:
    """The records of one subscription so far."""

    context: int
    begun_us: int
    after: dict[int, int]
    is_now: bool
    types: tuple[str, ...] | None
    prefix: str
    events: defaultdict[int, list[ScannedEvent]] = field(default_factory=lambda: defaultdict(list))
    marks: defaultdict[int, list[Mark]] = field(default_factory=lambda: defaultdict(list))
    ended_us: int = 0

    def mark(self, partition: int, at_us: int, through: int) -> None:
        marks = self.marks[partition]
        if through != (marks[-1].through if marks else self.after[partition]):
            marks.append(Mark(at_us, len(self.events[partition]), through))
        self.ended_us = max(self.ended_us, at_us)


@dataclass(slots=True)
class _OpenMember:
    """The records of one group membership so far."""

    context: int
    begun_us: int
    group: str
    member: str
    starts: dict[int, int]
    max_attempts: int
    types: tuple[str, ...] | None
    prefix: str
    handed: defaultdict[int, list[RecordedDelivery]] = field(default_factory=lambda: defaultdict(list))
    ended_us: int = 0


@dataclass(slots=True)
class Journaled:
    """The contents of all journals. `surprises`: errors that no fault explains. `counts`: by kind and outcome."""

    history: History = field(default_factory=History)
    surprises: list[str] = field(default_factory=list)
    counts: Counter[str] = field(default_factory=Counter)
    deletions: DeletionCalls = field(default_factory=DeletionCalls)

    @property
    def operations(self) -> int:
        """The number of calls, not counting the single events of subscriptions."""
        return sum(count for kind, count in self.counts.items() if not kind.startswith("event"))


def read_journals(paths: Iterable[Path]) -> Journaled:
    """Read the journals of a run."""
    told = Journaled()
    for path in paths:
        _Reader(told).read(path)
    return told


class _Reader:
    """Reads one process's journal."""

    def __init__(self, told: Journaled) -> None:
        self._told = told
        self._appends: dict[Tag, AppendDone] = {}
        self._raised: dict[Tag, tuple[str, int]] = {}  # the tracking mark of an append, and its new value
        self._stale: dict[Tag, int] = {}  # the value that refused it
        self._scans: dict[Tag, _OpenScan] = {}
        self._members: dict[Tag, _OpenMember] = {}
        self._group_requests: dict[Tag, GroupRequestDone] = {}

    def read(self, path: Path) -> None:
        with path.open("rb") as lines:
            for text in lines:
                if text.endswith(b"\n"):  # the last one of a process that was killed may be cut
                    kind, *fields = json.loads(text)
                    _READ[kind](self, fields)
        for done in self._appends.values():
            self._told.history.add(done)
            self._told.counts[f"append {done.outcome}"] += 1
        for tag, mark in self._raised.items():
            done = self._appends[tag]
            who = *tag, done.context, done.partition, done.begun_us, done.ended_us
            self._told.history.add(
                MarkDone(*who, *mark, done.outcome, self._stale.get(tag), done.parts[0].events[0].id)
            )
            self._told.counts[f"mark {'stale' if tag in self._stale else done.outcome}"] += 1
        for tag, scan in self._scans.items():
            self._end_scan(tag, scan)
        for tag, member in self._members.items():
            self._end_member(tag, member)
        for request in self._group_requests.values():
            self._told.history.add(request)

    # Appends and reads.

    def append(self, fields: Line) -> None:
        client, number, context, partition, begun_us, parts = fields
        listed = tuple(Part(stream, expected, _contents(events)) for stream, expected, events in parts)
        who = client, number, context, partition, begun_us
        self._appends[client, number] = AppendDone(*who, None, listed, Outcome.UNKNOWN)

    def appended(self, fields: Line) -> None:
        client, number, ended_us, outcome, places, refusal = fields
        begun = self._appends[client, number]
        who = client, number, begun.context, begun.partition, begun.begun_us, ended_us, begun.parts
        told = Refusal(*refusal) if refusal else None
        listed = tuple(Place(*place) for place in places)
        self._appends[client, number] = AppendDone(*who, Outcome(outcome), listed, told)

    def raising(self, fields: Line) -> None:
        client, number, name, value = fields
        self._raised[client, number] = name, value

    def stale(self, fields: Line) -> None:
        client, number, actual = fields
        self._stale[client, number] = actual

    def mark_read(self, fields: Line) -> None:
        *who, name, value = fields
        self._told.history.add(MarkDone(*who, name, 0, Outcome.OK, value))
        self._told.counts["mark read"] += 1

    def was_read(self, fields: Line) -> None:
        *simple, events, version, before = fields
        done = ReadDone(*simple, tuple(SeenEvent(*event) for event in events), version, before)
        self._told.history.add(done)
        self._told.counts["version ok" if version is not None else "read ok"] += 1

    def scanned(self, fields: Line) -> None:
        """Read the record of a `read_all` in one partition."""
        who, (after, events, marks, newest, types, *rest) = fields[:6], fields[6:]
        done = ScanDone(
            *who,
            after,
            tuple(ScannedEvent(*event) for event in events),
            tuple(Mark(*mark) for mark in marks),
            newest,
            None if types is None else tuple(types),
            *rest,
        )
        self._told.history.add(done)

    def count(self, fields: Line) -> None:
        self._told.counts[fields[0]] += 1

    def surprise(self, fields: Line) -> None:
        self._told.surprises.append(fields[0])

    def deletions(self, fields: Line) -> None:
        self._told.deletions.add(*fields)

    # Subscriptions.

    def scan(self, fields: Line) -> None:
        client, number, context, begun_us, after, is_now, types, prefix = fields
        positions = {int(partition): position for partition, position in after.items()}
        filters = None if types is None else tuple(types), prefix
        self._scans[client, number] = _OpenScan(context, begun_us, positions, is_now, *filters, ended_us=begun_us)
        self._told.counts["subscription ok"] += 1

    def event(self, fields: Line) -> None:
        client, number, partition, at_us, through, *event = fields
        scan = self._scans[client, number]
        scan.events[partition].append(ScannedEvent(*event))
        scan.mark(partition, at_us, through)
        self._told.counts["event of a subscription"] += 1

    def mark(self, fields: Line) -> None:
        client, number, partition, at_us, through = fields
        self._scans[client, number].mark(partition, at_us, through)

    def _end_scan(self, tag: Tag, scan: _OpenScan) -> None:
        for partition, after in scan.after.items():
            who = *tag, scan.context, partition, scan.begun_us, scan.ended_us, after
            events, marks = tuple(scan.events[partition]), tuple(scan.marks[partition])
            newest = after if scan.is_now else None
            self._told.history.add(ScanDone(*who, events, marks, newest, scan.types, scan.prefix))

    # Groups.

    def member(self, fields: Line) -> None:
        client, number, context, begun_us, group, member, starts, max_attempts, types, prefix = fields
        positions = {int(partition): position for partition, position in starts.items()}
        wants = max_attempts, None if types is None else tuple(types), prefix
        self._members[client, number] = _OpenMember(context, begun_us, group, member, positions, *wants)
        self._told.counts["membership ok"] += 1

    def handed(self, fields: Line) -> None:
        client, number, partition, *delivery = fields
        member = self._members[client, number]
        member.handed[partition].append(RecordedDelivery(*delivery))
        member.ended_us = delivery[-1]

    def verdict(self, fields: Line) -> None:
        """Read an ack, nack or park. It counts even if the process was killed, because it may have been sent."""
        client, number, partition, place, verdict, verdict_us = fields
        handed = self._members[client, number].handed[partition]
        handed[place] = handed[place]._replace(verdict=verdict, verdict_us=verdict_us, counts=True)
        self._told.counts[f"delivery {verdict}"] += 1

    def in_vain(self, fields: Line) -> None:
        client, number, partition, place = fields
        handed = self._members[client, number].handed[partition]
        handed[place] = handed[place]._replace(counts=False)

    def _end_member(self, tag: Tag, member: _OpenMember) -> None:
        for partition, start in member.starts.items():
            who = *tag, member.context, partition, member.begun_us, member.ended_us or member.begun_us
            handed = tuple(member.handed[partition])
            wants = start, member.max_attempts, handed, member.types, member.prefix
            self._told.history.add(MemberDone(*who, member.group, member.member, *wants))

    def group_request(self, fields: Line) -> None:
        client, index, context, partition, begun_us, request = fields
        self._group_requests[client, index] = GroupRequestDone(
            client, index, context, partition, begun_us, None, unpack_group_request(request)
        )

    def answered(self, fields: Line) -> None:
        client, index, ended_us, taken, epoch, attempts, refused = fields
        request = self._group_requests[client, index]
        who = request.client, request.number, request.context, request.partition, request.begun_us
        told = tuple((position, count) for position, count in attempts)
        self._group_requests[client, index] = GroupRequestDone(
            *who, ended_us, request.record, taken, epoch, told, refused
        )


def _contents(events: Iterable[Line]) -> tuple[EventContent, ...]:
    return tuple(EventContent(*event) for event in events)


_READ: dict[str, Callable[[_Reader, Line], None]] = {
    "append": _Reader.append,
    "appended": _Reader.appended,
    "raising": _Reader.raising,
    "stale": _Reader.stale,
    "mark read": _Reader.mark_read,
    "read": _Reader.was_read,
    "scanned": _Reader.scanned,
    "count": _Reader.count,
    "surprise": _Reader.surprise,
    "deletions": _Reader.deletions,
    "scan": _Reader.scan,
    "event": _Reader.event,
    "mark": _Reader.mark,
    "member": _Reader.member,
    "handed": _Reader.handed,
    "verdict": _Reader.verdict,
    "in vain": _Reader.in_vain,
    "group_request": _Reader.group_request,
    "answered": _Reader.answered,
}


def fields_of(done: ReadDone | ScanDone) -> Line:
    """Return the fields of an operation's record."""
    return list(astuple(done))
