"""The model: one context as the manual describes it, in memory. It uses no code of Rewind."""

from dataclasses import dataclass, field
from datetime import datetime, timedelta
from typing import NamedTuple

from app_model import domain
from app_model.domain import BILLS, ERASED, FIELDS, KEEP, OWNERS, SALES, SOURCES, START, TimerChange, Value


class LostBeginningError(Exception):
    """A state needs events that are gone."""


class TieError(Exception):
    """Two timers of one stream have the same time, so the model cannot tell their order."""


class Origin(NamedTuple):
    """What the events of a decision get from its request or its cause."""

    correlation: str | None = None
    is_from_block: bool = False  # Such a correlation reaches a timer's events, but not that timer's further timers.
    cause: Record | None = None
    is_timers: bool = False
    is_rewritten: bool = False  # It follows from a request that has lost its ID, and was written again.


@dataclass(eq=False)
class Record:
    """A stored event. `order` rises throughout the context. The checks copy `version` and `position` from the store."""

    stream: Stream = field(repr=False)
    type: str
    parts: list[Value]
    order: int
    origin: Origin
    is_erased: bool = False
    version: int = 0
    position: int = 0


class Pending(NamedTuple):
    at: datetime
    origin: Origin


class Command(NamedTuple):
    """What a command with an ID has written."""

    records: list[Record]
    has_timers_event: bool
    order: int


@dataclass(eq=False)
class Stream:
    name: str
    records: list[Record] = field(default_factory=list)
    commands: dict[object, Command] = field(default_factory=dict)
    timers: dict[str, Pending] = field(default_factory=dict)
    timer_correlations: dict[str, int] = field(default_factory=dict)  # each with the order of the next event
    changes: int = 0  # the events and deletions so far, any of which fails an expected version
    had_timers: bool = False
    is_cut: bool = False
    is_stored: bool = False  # It has any event, also of Rewind's own types.
    only_tombstone: str = ""  # its type, if the stream has nothing but the tombstone of a deletion that found no events
    # The positions of the expired events that the read model and the effect may still have.
    expired_rows: set[int] = field(default_factory=set)
    expired_copies: set[int] = field(default_factory=set)
    has_parked: bool = False  # The effect has yet to get the tombstone of its deletion.

    def note_event(self):
        self.is_stored, self.only_tombstone = True, ""

    def first_outcome(self, key):
        """Return the command with a key, as long as one of its events has kept its ID."""
        command = self.commands.get(key)
        is_known = command and (command.has_timers_event or not all(each.is_erased for each in command.records))
        return command if is_known else None

    def customers(self):
        return {part.customer for record in self.records for part in record.parts} - {None}

    def erase(self, records, *, is_whole):
        self.changes += 1
        if is_whole:
            self.timers, self.commands, self.timer_correlations = {}, {}, {}
            self.expired_rows, self.expired_copies = set(), set()
        for record in records:
            record.is_erased, record.parts = True, [ERASED] * (record.type != "Junk")
            record.origin = Origin(is_rewritten=record.origin.is_rewritten)

    def cut(self, order):
        """Remove what came before an order."""
        self.records = [each for each in self.records if each.order >= order]
        self.commands = {key: each for key, each in self.commands.items() if each.order >= order}
        self.timer_correlations = {key: each for key, each in self.timer_correlations.items() if each > order}
        self.changes, self.is_cut = self.changes + 1, True


class Model:
    def __init__(self, options):
        self.options, self.now, self.order = options, START, 0
        names = [*SOURCES, *dict.fromkeys(domain.target_of(options, each) for each in SOURCES), BILLS]
        self.streams = {name: Stream(name) for name in names}
        self.unhandled, self.handled = [], []  # the sources' records, before and after the workers have had them
        self.have_workers_begun = False
        self.forgotten = set()
        self.has_expired = False  # whether any events of the sources' partition have

    def state(self, stream, until=None):
        """Return the values of a stream up to an order."""
        values = [part for each in stream.records if until is None or each.order <= until for part in each.parts]
        closings = [index for index, each in enumerate(values) if each.kind == "Closed"]
        if closings and self.options.begins_at_closing:
            return values[closings[-1] :]
        if stream.is_cut and not self.options.is_partial:
            raise LostBeginningError
        return values

    def selected(self, person, kinds, until=None):
        """Return the values of a query. A part without a customer counts if another part of its event names them."""

        def is_theirs(part):
            return person in (part.customer, part.friend)

        records = [each for name in SOURCES for each in self.streams[name].records]
        records = [
            each for each in records if (until is None or each.order <= until) and any(map(is_theirs, each.parts))
        ]
        parts = [part for each in records for part in each.parts if part.kind in kinds]
        return [part for part in parts if is_theirs(part) or part.customer is None]

    def writes_timers(self, stream, decision):
        """Return whether a decision writes a `$timers` event."""
        changes = [each for each in decision if type(each) is TimerChange]
        after = self._timers_after(stream, changes, Origin())
        is_closing = self.options.begins_at_closing and any(getattr(each, "kind", "") == "Closed" for each in decision)
        is_same = {name: each.at for name, each in after.items()} == {n: e.at for n, e in stream.timers.items()}
        return is_closing or not is_same or bool(after and any(each.when or each == KEEP for each in changes))

    def _timers_after(self, stream, changes, origin):
        times = {name: each.at for name, each in stream.timers.items()}
        for name, when in changes:
            times[name] = self.now + when if type(when) is timedelta else when
        kept = {name: each for name, each in stream.timers.items() if times[name] == each.at}
        return {name: kept.get(name, Pending(at, origin)) for name, at in times.items() if at}

    def write(self, stream, decision, origin, key=None):
        has_timers_event = self.writes_timers(stream, decision)
        inherited = self._inherited(origin)
        if origin.is_timers and origin.is_from_block:
            inherited = inherited._replace(correlation=None)
        changes = [each for each in decision if type(each) is TimerChange]
        stream.timers = self._timers_after(stream, changes, inherited._replace(is_from_block=origin.is_from_block))
        stream.had_timers |= bool(stream.timers)
        if has_timers_event:
            stream.note_event()
        records = [self.add(stream, each.kind, [each], origin) for each in decision if type(each) is Value]
        if key and (records or has_timers_event):
            stream.commands[key] = Command(records, has_timers_event, self.order)

    def replace_timers(self, stream, change, correlation):
        """Follow a `$timers` event that has one timer, and stores its correlation even if that is personal."""
        others = [TimerChange(name, None) for name in stream.timers]
        self.write(stream, [*others, change], Origin(correlation))
        stream.note_event()
        stream.timer_correlations[correlation] = self.order + 1

    def add(self, stream, stored_type, parts, origin):
        self.order, stream.changes = self.order + 1, stream.changes + 1
        stream.records.append(record := Record(stream, stored_type, parts, self.order, origin))
        stream.note_event()
        if stream.name in SOURCES:
            self.unhandled.append(record)
        return record

    def _inherited(self, origin):
        correlation = None if self.options.has_personal_metadata else origin.correlation
        return Origin(correlation, is_rewritten=origin.is_rewritten)

    # Deletion and expiry.

    def finds_nothing(self, stream, tombstone, *, reads_first):
        """Follow a deletion or an erasure of all events if it finds none, and return whether that is so."""
        if not stream.is_stored and self.has_expired:
            stream.is_stored, stream.only_tombstone = True, tombstone
            stream.expired_rows, stream.expired_copies = set(), set()
            return True
        return not stream.is_stored or (reads_first and stream.only_tombstone == tombstone)

    def delete(self, stream):
        self.unhandled = [each for each in self.unhandled if each.stream is not stream]
        stream.erase([], is_whole=True)
        stream.cut(self.order + 1)
        stream.had_timers = False
        stream.note_event()

    def expire(self, stream):
        """Let a stream's events expire. Its timers are renewed if they can fire."""
        positions = {each.position for each in stream.records}
        stream.expired_rows, stream.expired_copies = stream.expired_rows | positions, stream.expired_copies | positions
        stream.cut(self.order + 1)
        stream.timers = stream.timers if self.options.is_partial else {}
        stream.is_cut = stream.had_timers = stream.is_stored = bool(stream.timers)
        stream.changes, stream.only_tombstone, self.has_expired = 0, "", True

    # The workers.

    def begin_workers(self):
        if self.options.begins_late and not self.have_workers_begun:
            self.unhandled.clear()
        self.have_workers_begun = True

    def settle(self, now, arrivals):
        """Do all that the workers do up to a time. See `react` for `arrivals`."""
        if self.options.runs_workers:  # Timers may then fire before the reactions to earlier events.
            self.fire_all(now)
        self.react(arrivals)
        while self._fire_earliest(now, self.streams):
            self.react(arrivals)
        self.now = now

    def react(self, arrivals):
        """Let the reactor and the effect handle all events.

        Different sources reach a target in any order. So `arrivals` has the source of each of its stored events.
        """
        waiting = {}  # the decisions by target and source
        for record in self.unhandled:
            source = record.stream.name
            for part in record.parts:
                if part.kind in SALES and domain.is_shipped(part):
                    waiting.setdefault(domain.target_of(self.options, source), {}).setdefault(source, []).append(
                        (record, part)
                    )
                if part.kind == "Gifted":
                    waiting.setdefault(BILLS, {}).setdefault(source, []).append((record, part))
        self.handled, self.unhandled = self.handled + self.unhandled, []
        for name, queues in waiting.items():
            target = self.streams[name]
            while any(queues.values()):
                stored = arrivals.get(name, [])[len(target.records) :][:1]
                record, part = next(queue for each in (*stored, *queues) if (queue := queues.get(each))).pop(0)
                state = self.state(target)
                decision = (domain.bill if name == BILLS else domain.ship)(self.options, part, state)
                self.write(target, decision, self._inherited(record.origin)._replace(cause=record))

    def fire_all(self, now):
        """Fire the sources' timers up to a time, without reactions."""
        while self._fire_earliest(now, SOURCES):
            pass

    def _fire_earliest(self, now, names):
        timers = [(each.at, name, timer) for name in names for timer, each in self.streams[name].timers.items()]
        if not timers or (at := min(timers)[0]) > now:
            return False
        due, self.now = [(name, timer) for each, name, timer in timers if each == at], max(self.now, at)
        if len(dict(due)) < len(due):
            raise TieError
        for name, timer in due:
            stream = self.streams[name]
            origin = stream.timers[timer].origin._replace(is_timers=True)
            self.write(stream, [TimerChange(timer, None), *domain.ring(self.state(stream), timer, at)], origin)
        return True

    # Forgetting.

    def forget(self, person):
        """Erase what the manual promises, which leaves out an event that nothing connects with the person.

        Return the names of the streams that have lost anything.
        """
        erased, kept, changed = set(), set(), set()
        for stream in self.streams.values():
            before = [(each.parts, each.origin) for each in stream.records], stream.timer_correlations
            if self.options.has_personal_metadata and person in stream.customers():
                erased, stream.timer_correlations = erased | stream.timer_correlations.keys(), {}
            for record in stream.records:
                named = stream.customers() or (record.origin.cause.stream.customers() if record.origin.cause else set())
                values = {getattr(part, each) for part in record.parts for each in OWNERS}
                values |= {record.origin.correlation} if self.options.has_personal_metadata else set()
                theirs = {each for each in values if each and each.startswith(f"secret{person}")}
                if record.type == "Noted" and stream.customers() == {person}:  # It is theirs, whatever it quotes.
                    record.parts = [part._replace(full_name=None) for part in record.parts]
                elif record.type == "Noted" and person not in named:
                    kept |= theirs
                    continue
                erased |= theirs
                record.parts = [Value(*(None if each in theirs else each for each in part)) for part in record.parts]
                if record.origin.correlation in theirs:
                    record.origin = record.origin._replace(correlation=None)
            if before != ([(each.parts, each.origin) for each in stream.records], stream.timer_correlations):
                changed.add(stream.name)
        self.forgotten = (self.forgotten | erased) - kept
        return changed

    def streams_with_nulls(self, person):
        """Return the names of the streams in which a personal field has no value, and may be the person's."""
        return {
            name
            for name, stream in self.streams.items()
            for record in stream.records
            for part in record.parts
            for each in FIELDS.get(part.kind, ())
            if each in OWNERS and getattr(part, each) is None and getattr(part, OWNERS[each]) in (person, None)
        }

    def may_refuse_to_forget(self):
        """Return whether some field has an uncertain owner."""

        def is_uncertain(stream):
            has_lost_events = stream.is_cut or any(each.is_erased for each in stream.records)
            return any(each.type == "Noted" for each in stream.records) and (
                has_lost_events or len(stream.customers()) != 1
            )

        has_unlisted_subclass = self.options.is_joined and self.options.has_subclass_apart
        return has_unlisted_subclass or any(map(is_uncertain, self.streams.values()))
