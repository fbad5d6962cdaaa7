"""The checks of tags, conditions and reads by query in one context and partition, against the uncompacted log.

A call's *floor* and *ceiling* are the partition's commit indexes at its start and at its end.

* No remaining match lies between a stored append's original `after` and its position.
* `ConditionFailed` names a committed match that remained at the floor, and no earlier match remains at the ceiling.
* Each call is stored at most once, with its tags, and a refused one never. A repetition gets the first result while
  those events are kept, or `DuplicateEventId` if it differs in a tag that its condition names. If that tag's label is
  erased from the event, it may get either.
* A stored append follows the versions that it expects, and advances its marks in the same entry. Nothing else does.
* A version conflict and a stale mark name a value that was true during the call.
* A stored append's checkpoint from before a disaster lies within the inherited log.
* Each range equals the filtered log at an index from the floor to the ceiling, and has the timestamp of its end.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

import msgpack
from histories.deletion_model import Lifetime
from histories.tag_model import ModelQuery, tags_of
from histories.uncompacted import records_of

from rewind.errors import (
    ConditionFailed,
    DuplicateEventId,
    EventsDeleted,
    OutcomeUnknown,
    StaleMark,
    WrongExpectedVersion,
)
from rewind.events import ANY, NewEvent
from rewind_cluster.entry import Entry
from rewind_cluster.records import RecordKind, unpack_marking
from simulator.findings import CONDITION_IGNORED, WRONG_RANGE, WRONG_REFUSAL, WRONG_WRITE, Finding

Lifetimes = Mapping[int, Lifetime]  # by position
Copy = Sequence[Lifetime]  # the events of one stored append
Parts = dict[str, list[NewEvent]]  # by stream

CONFLICTS = ConditionFailed, EventsDeleted, StaleMark, WrongExpectedVersion
REFUSALS = *CONFLICTS, DuplicateEventId


class LoggedMark(NamedTuple):
    """A value that a mark was given at a log index."""

    index: int
    name: str
    value: int


@dataclass(slots=True)
class CommandCall:
    """One call. `places` has each stream's acknowledged version and position. A retry follows `OutcomeUnknown`."""

    floor: int
    is_retry: bool
    parts: Parts = field(repr=False)
    ceiling: int = 0
    places: list[tuple[int, int]] | None = None
    error: Exception | None = None

    @property
    def may_have_written(self) -> bool:
        """Whether it was acknowledged, or its outcome is unknown."""
        return self.error is None or isinstance(self.error, OutcomeUnknown)


@dataclass(slots=True)
class Command:
    """An append with all its calls. It has a condition if it has a `query`. A call's events may have other tags.

    `inherited` is the position in its checkpoint, if that is from before a disaster.
    """

    number: int
    parts: Parts
    query: ModelQuery | None
    after: int | None
    inherited: int | None
    expected: dict[str, int] = field(default_factory=dict)
    marks: dict[str, int] = field(default_factory=dict)
    calls: list[CommandCall] = field(default_factory=list)

    @property
    def ids(self) -> list[bytes]:
        """The IDs of its events."""
        return [event.id.bytes for events in self.parts.values() for event in events]

    def __str__(self) -> str:
        return f"operation {self.number} with {self.query} after {self.after}, {self.expected} and {self.marks}"


class RangeAnswer(NamedTuple):
    """A range that was read by a query. `events` has the position, data and packed metadata of each."""

    reader: str
    query: ModelQuery
    floor: int
    ceiling: int
    after: int
    through: int
    last_timestamp: int
    events: list[tuple[int, bytes, bytes | None]]


def _matches(
    lifetimes: Lifetimes, query: ModelQuery, positions: range, index: int, *, with_expired: bool = False
) -> list[Lifetime]:
    """Return the events at some positions that match, after the deletions up to a log index."""
    events = (lifetimes[position] for position in positions)
    remaining = (each for each in events if not each.is_missing(index, or_expired=not with_expired))
    return [each for each in remaining if query.selects(each.at(index))]


def _is_committed(lifetimes: Lifetimes, position: int, index: int) -> bool:
    return position in lifetimes and lifetimes[position].logged <= index


def _is_gone(lifetime: Lifetime, index: int) -> bool:
    return min(lifetime.removed, lifetime.erased, lifetime.reduced, lifetime.expired) <= index


def check_range(answer: RangeAnswer, lifetimes: Lifetimes) -> Iterator[Finding]:
    """Check a range, which is in reverse if it ends below its start."""
    after, through = answer.after, answer.through
    positions = range(after, through, -1) if through < after else range(after + 1, through + 1)
    if not positions:
        return
    if not _is_committed(lifetimes, max(after, through), answer.ceiling):
        yield Finding(WRONG_RANGE, f"{answer} goes beyond the committed events")
        return

    def expected(index: int) -> list[tuple[int, bytes, bytes | None]]:
        matches = _matches(lifetimes, answer.query, positions, index)
        return [(each.position, each.at(index).data, each.at(index).metadata) for each in matches]

    floor = max(answer.floor, lifetimes[max(after, through)].logged)
    if answer.events not in map(expected, range(answer.ceiling, floor - 1, -1)):
        yield Finding(WRONG_RANGE, f"{answer} should have the positions {[each[0] for each in expected(floor)]}")
    last = lifetimes[positions[-1]]
    if not last.is_missing(answer.ceiling, or_expired=True) and answer.last_timestamp != last.event.timestamp:
        yield Finding(WRONG_RANGE, f"{answer} should end with the timestamp {last.event.timestamp}")


def marks_of(log: Sequence[Entry], context: int) -> list[LoggedMark]:
    """Return all values of a context's marks, in the order of the log."""
    return [
        LoggedMark(entry.index, *mark)
        for entry in log
        if entry.context == context
        for record in records_of(entry, RecordKind.MARK)
        for mark in unpack_marking(record.payload).marks.items()
    ]


def check_commands(
    commands: Sequence[Command], lifetimes: Lifetimes, marks: Sequence[LoggedMark], fork_index: int
) -> Iterator[Finding]:
    """Check all commands of a context and partition. The log up to `fork_index` is inherited from an old cluster."""
    checks = [CommandChecks(command, lifetimes, marks, fork_index) for command in commands]
    for each in checks:
        yield from each.check()
    logged = sorted(each for each in marks if each.index > fork_index)
    if logged != (stored := sorted(mark for each in checks for mark in each.stored_marks())):
        yield Finding(WRONG_WRITE, f"the log has the marks {logged}, and the stored commands have {stored}")
    values: dict[str, int] = {}
    for mark in marks:
        if mark.value <= values.get(mark.name, 0):
            yield Finding(WRONG_WRITE, f"{mark} does not advance it")
        values[mark.name] = mark.value


class CommandChecks:
    """The checks of one command."""

    def __init__(self, command: Command, lifetimes: Lifetimes, marks: Sequence[LoggedMark], fork_index: int) -> None:
        self._command = command
        self._lifetimes = lifetimes
        self._marks = marks
        self._fork_index = fork_index
        ids = command.ids
        stored = [each for each in lifetimes.values() if each.event.id in ids]
        self._copies = [stored[start : start + len(ids)] for start in range(0, len(stored), len(ids))]

    def stored_marks(self) -> list[LoggedMark]:
        """Return the marks that the log must have for this command."""
        return [LoggedMark(copy[0].logged, *mark) for copy in self._copies for mark in self._command.marks.items()]

    def check(self) -> Iterator[Finding]:
        """Check all rules."""
        command = self._command
        yield from (Finding(WRONG_WRITE, f"{command} {text}") for text in self._check_stored())
        for first, *_ in self._copies if command.query else ():
            # A leader relies only on deletions in earlier entries.
            if matches := self._matches_before(first.position, first.logged - 1):
                yield Finding(CONDITION_IGNORED, f"{command} is stored at {first.position}, despite {matches[0]}")
            if self._is_overtaken(command.calls[0].floor):
                yield Finding(CONDITION_IGNORED, f"{command} is stored, although later events had expired")
            if command.inherited and not self._is_inherited(command.inherited):
                yield Finding(CONDITION_IGNORED, f"{command} is stored, although its checkpoint covers lost events")
        for call in command.calls:
            yield from (Finding(WRONG_REFUSAL, f"{command}: {call}, but {text}") for text in self._check_refusal(call))

    def _matches_before(self, position: int, index: int) -> list[Lifetime]:
        """Return the matches before a position. Expiry excuses one only if the condition has no `after`."""
        query, after = self._command.query, self._command.after
        positions = range((after or 0) + 1, position)
        return _matches(self._lifetimes, query, positions, index, with_expired=after is not None)

    def _is_inherited(self, position: int) -> bool:
        return position == self._command.after and _is_committed(self._lifetimes, position, self._fork_index)

    def _is_overtaken(self, index: int) -> bool:
        after = self._command.after
        return after is not None and after + 1 in self._lifetimes and self._lifetimes[after + 1].expired <= index

    def _check_stored(self) -> Iterator[str]:
        calls, copies = self._command.calls, self._copies
        is_retry_stored = calls[-1].is_retry and copies[1:] and copies[0][0].expired > copies[1][0].logged
        if is_retry_stored or len(copies) > sum(call.may_have_written for call in calls):
            yield f"is stored at {[copy[0].position for copy in copies]} after {calls}"
        for copy in copies:
            if not any(self._is_as_sent(copy, call) for call in calls if call.may_have_written):
                yield f"is stored as {copy}"
            before = {each.event.stream: each.event.version - 1 for each in reversed(copy)}
            if any(expected not in (ANY, before.get(stream)) for stream, expected in self._command.expected.items()):
                yield f"is stored after the versions {before}"
        places = [
            [*{each.event.stream: (each.event.version, each.position) for each in copy}.values()] for copy in copies
        ]
        for call in calls:
            if call.places not in (None, *places):
                yield f"is stored at {places}, and got {call}"
            elif call.places and (others := self._with_other_tags(copies[places.index(call.places)], call)):
                yield f"got {call}, although it differs from {others[0]} in a tag that its condition names"

    def _with_other_tags(self, copy: Copy, call: CommandCall, *, or_erased: bool = False) -> list[Lifetime]:
        """Return the stored events that differ from a call's in a tag that the condition names, and is not erased."""
        query = self._command.query
        named = {tag for _, tags in (query.matches if query else ()) for tag in tags}
        pairs = zip(copy, (event for events in call.parts.values() for event in events), strict=False)
        found = []
        for stored, sent in pairs:
            erased = {
                tag for tag in named if stored.fields.get(f"$tags.{tag.split(':')[0]}", stored.NEVER) <= call.ceiling
            }
            differing = named & ({*sent.tags} ^ {*tags_of(stored.event.metadata)})
            if differing | (erased & {*sent.tags}) if or_erased else differing - erased:
                found.append(stored)
        return found

    def _is_as_sent(self, copy: Copy, call: CommandCall) -> bool:
        sent = [(stream, event) for stream, events in call.parts.items() for event in events]
        return len(sent) == len(copy) == copy[-1].position - copy[0].position + 1 and all(
            (stream, event.id.bytes, event.type, event.data, event.tags)
            == (stored.stream, stored.id, stored.type, stored.data, tags_of(stored.metadata))
            and (not event.metadata or event.metadata.items() <= msgpack.unpackb(stored.metadata).items())
            for (stream, event), stored in zip(sent, (each.event for each in copy), strict=True)
        )

    def _check_refusal(self, call: CommandCall) -> Iterator[str]:
        error = call.error
        kept = [copy for copy in self._copies if not any(_is_gone(each, call.ceiling) for each in copy)]
        if isinstance(error, CONFLICTS) and any(self._must_recognize(call, copy) for copy in kept):
            yield "it repeats an append that is kept"
        if isinstance(error, ConditionFailed):
            yield from self._check_match(call, error.position)
        elif isinstance(error, DuplicateEventId):
            others = [each.event for copy in self._copies for each in self._with_other_tags(copy, call, or_erased=True)]
            if (error.stream, error.id.bytes, error.version) not in [(e.stream, e.id, e.version) for e in others]:
                yield "that event is not stored with other tags"
        elif isinstance(error, StaleMark):
            yield from self._check_stale_mark(call, error)
        elif call.is_retry and kept != self._copies:
            return  # It may have been changed to expect the versions before events that are gone.
        elif isinstance(error, WrongExpectedVersion):
            yield from self._check_version(call, error)
        elif isinstance(error, EventsDeleted) and not self._depends_on_deleted(call.ceiling):
            yield "no event that it depends on was deleted"

    def _must_recognize(self, call: CommandCall, copy: Copy) -> bool:
        """Return whether the manual promises that a call is compared with a stored append."""
        command, error = self._command, call.error
        if call.is_retry:
            return True
        if ANY not in command.expected.values():
            return copy[0].logged <= call.floor
        is_plain = set(command.expected.values()) == {ANY} and not command.marks
        return is_plain and isinstance(error, ConditionFailed) and any(each.position == error.position for each in copy)

    def _depends_on_deleted(self, index: int) -> bool:
        """Return whether events have gone that the condition covers, or that follow an expected version."""
        command = self._command
        compared = {
            (stream, expected + number)
            for stream, expected in command.expected.items()
            for number in range(1, len(command.parts[stream]) + 1)
            if expected != ANY
        }
        gone = {(each.event.stream, each.event.version) for each in self._lifetimes.values() if _is_gone(each, index)}
        return self._is_overtaken(index) or not compared.isdisjoint(gone)

    def _check_version(self, call: CommandCall, error: WrongExpectedVersion) -> Iterator[str]:
        own = [each for each in self._lifetimes.values() if each.event.stream == error.stream]
        versions = {each.event.version for each in own if call.floor < each.logged <= call.ceiling}
        for index in range(call.floor, call.ceiling + 1):
            versions.add(max((each.event.version for each in own if each.logged <= index < each.expired), default=0))
        if self._command.expected[error.stream] in (ANY, error.actual) or error.actual not in versions:
            yield f"the stream had the versions {versions}"

    def _check_stale_mark(self, call: CommandCall, error: StaleMark) -> Iterator[str]:
        own = [each for each in self._marks if each.name == error.name and each.index <= call.ceiling]
        at_floor = max((each.value for each in own if each.index <= call.floor), default=0)
        values = [each.value for each in own if each.value >= at_floor]
        if error.actual < self._command.marks[error.name] or error.actual not in values:
            yield f"the mark had the values {values}"

    def _check_match(self, call: CommandCall, position: int) -> Iterator[str]:
        if position <= (self._command.after or 0) or not _is_committed(self._lifetimes, position, call.ceiling):
            yield "that is no committed position beyond its after"
        elif not _matches(self._lifetimes, self._command.query, range(position, position + 1), call.floor):
            yield f"{self._lifetimes[position]} is no remaining match"
        elif earlier := self._matches_before(position, call.ceiling):
            yield f"{earlier[0]} matches first"
