"""The check of a codec against stored events. Its report has types, keys and places, and never a value.

A key counts as read if the object changes, or cannot be made, when the key is removed or has another value. The keys of
dictionaries are data, so `*` stands for them.
"""

from collections.abc import Callable, Collection, Container, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any

from rewind.app.codec.decoders import ClassDecoder, FunctionDecoder
from rewind.app.codec.deriving import Definition
from rewind.app.codec.errors import UndecodableEvent
from rewind.app.codec.layouts import Layout, layout_of
from rewind.app.codec.probing import REMOVED, Probe, parse, parts_of
from rewind.arguments import bounded
from rewind.errors import InvalidArgument
from rewind.events import Event

# The limit for each kind of finding. If keys are data after all, there may be a finding for each event.
FINDINGS_MAX = 1000
# The limit for the keys of one object. Each key takes two reads of the whole event, and no class has so many fields.
KEYS_MAX = 1000
FORMS_MAX = 10_000  # The results for so many different objects are remembered, which take a few megabytes.
_OTHER_VALUE = "\0other"


@dataclass(frozen=True)
class Finding:
    """A problem that `Codec.check` has found in the events of one type.

    Attributes:
        type: The stored name of the events.
        problem: The problem in words.
        count: The number of events that have the problem.
        stream: The stream of the first such event.
        version: The version of the first such event.
        key: The key that no field reads, or the field that is read with another value, if that is the problem.
    """

    type: str
    problem: str
    count: int
    stream: str
    version: int
    key: str = ""

    def __str__(self) -> str:
        others = f" and {self.count - 1} more" if self.count > 1 else ""
        advice = f": if that is on purpose, give ignore={[f'{self.type}.{self.key}']}" if self.key else ""
        return f"event {self.version} of stream {self.stream!r}{others}, of type {self.type!r}, {self.problem}{advice}"


@dataclass(frozen=True)
class CheckReport:
    """The result of `Codec.check` for `count` events. It is true if there are no `failures` and no `unread` keys.

    `repaired` has the events that a function in `repair` has converted or skipped. `str` gives a line for each finding.
    """

    count: int
    failures: tuple[Finding, ...]
    unread: tuple[Finding, ...]
    repaired: tuple[Finding, ...]

    def __bool__(self) -> bool:
        return not self.failures and not self.unread

    def __str__(self) -> str:
        return "\n".join([f"events checked: {self.count}", *map(str, (*self.failures, *self.unread, *self.repaired))])


class Findings:
    """The findings of one kind, with their counts."""

    def __init__(self) -> None:
        self._first: dict[tuple[str, str], Finding] = {}
        self._counts: dict[tuple[str, str], int] = {}

    def add(self, event: Event, problem: str, key: str = "") -> None:
        """Count an event."""
        kind = event.type, problem
        if kind not in self._first and len(self._first) >= FINDINGS_MAX:
            problem, key, kind = f"is the first that is not listed, after {FINDINGS_MAX} findings", "", ("", "")
        if kind not in self._first:
            self._first[kind] = Finding(event.type, problem, 0, event.stream, event.version, key)
        self._counts[kind] = self._counts.get(kind, 0) + 1

    def listed(self) -> tuple[Finding, ...]:
        """Return the findings, by type and problem."""
        return tuple(replace(self._first[kind], count=self._counts[kind]) for kind in sorted(self._first))


class Checker:
    """One run of `Codec.check`, with that codec's definition and functions.

    `decode` gives `Parts` for a split event. `fits` says whether an event has needed no repair, and `decoder_of` gives
    the decoder that has read it. `decode_whole` also gives the objects that `only` has left out.
    """

    def __init__(
        self,
        definition: Definition,
        decode: Callable[[Event], object],
        fits: Callable[[Event], bool],
        decoder_of: Callable[[Event], ClassDecoder | FunctionDecoder],
        decode_whole: Callable[[Event], Iterable[object]],
    ) -> None:
        self._definition = definition
        self._decode, self._fits, self._decoder_of, self._decode_whole = decode, fits, decoder_of, decode_whole
        self._keys = UnreadKeys()
        self._failures, self._unread, self._repaired = Findings(), Findings(), Findings()

    def check(self, events: Iterable[Event], ignore: Iterable[str]) -> CheckReport:
        """Return the report on some events."""
        if isinstance(ignore, str) or not all(hasattr(each, "__iter__") for each in (events, ignore)):
            raise InvalidArgument('give check(store.read_all(), ignore=["Paid.terminal"]), with a blocking client')
        ignored, count = set(bounded("ignore", ignore)), 0
        for event in events:
            if not isinstance(event, Event):
                raise InvalidArgument(f"check needs stored events, as from read_all(), not {type(event).__name__}")
            count += 1
            self._check_event(event, ignored)
        return CheckReport(count, self._failures.listed(), self._unread.listed(), self._repaired.listed())

    def _check_event(self, event: Event, ignored: Container[str]) -> None:
        try:
            value = self._decode(event)
        except UndecodableEvent as error:
            self._failures.add(event, error.args[3])
            return
        if event.type in self._definition.left_out and self._is_wrongly_left_out(event):
            self._failures.add(
                event, "is skipped, but gives a class of `only`: correct its function's annotated result"
            )
        entry = self._definition.kept.get(event.type)
        if entry is None or entry.decoder is None or (not event.data and event.erased):
            return
        for name, problem in self._decoder_of(event).changes_in(event.data).items():
            if f"{event.type}.{name}" not in ignored:
                self._failures.add(event, problem, name)
        if not self._fits(event):
            self._repaired.add(event, f"is {'skipped' if value is None else 'converted'} by its function in `repair`")
            return
        layout = layout_of(entry.how) if isinstance(entry.how, type) else None
        for key in self._keys.of(event, entry.decoder.decode_unchecked, layout):
            if f"{event.type}.{key}" not in ignored:
                self._unread.add(event, f"has the key {key!r}, which no field reads", key)

    def _is_wrongly_left_out(self, event: Event) -> bool:
        """Return whether a function gives one of the kept classes for an event, against its annotation."""
        entry = self._definition.entries[event.type]
        if isinstance(entry.decoder, ClassDecoder) and not entry.repair:
            return False
        with suppress(UndecodableEvent):  # The source's check reports that.
            return any(type(value) in self._definition.classes for value in self._decode_whole(event))
        return False


class UnreadKeys:
    """The search for unread keys. Objects of one form are read alike, so only the first of them is probed."""

    def __init__(self) -> None:
        self._by_form: dict[tuple[object, ...], list[str]] = {}

    def of(self, event: Event, read: Callable[[bytes], object], layout: Layout | None) -> set[str]:
        """Return the paths of an event's unread keys. Without a layout, any inner key may be data, and is left out."""
        parsed, probe, found = parse(event.data), None, set[str]()
        for prefix, record, tag_keys in _records(parsed, [layout] if layout else [], ""):
            form = (event.type, prefix, *record, *(repr(record.get(key)) for key in tag_keys))
            if (keys := self._by_form.get(form)) is None:
                probe = probe or Probe(lambda data: dict(parts_of(read(data))), parsed)
                keys = [key for key in list(record)[:KEYS_MAX] if _is_unread(probe, record, key)]
                if len(self._by_form) < FORMS_MAX:
                    self._by_form[form] = keys
            found.update(prefix + key for key in keys)
        return found


def _is_unread(probe: Probe, record: dict[str, Any], key: str) -> bool:
    return all(probe.changes((record, key), value) == set() for value in (_OTHER_VALUE, REMOVED))


def _records(parsed: Any, layouts: list[Layout], prefix: str) -> Iterator[tuple[str, dict[str, Any], Collection[str]]]:
    """Yield the objects in parsed JSON whose keys are no data, each with its path and the keys that tell its class."""
    if prefix and not any(layout.is_record or layout.values for layout in layouts):
        return
    if isinstance(parsed, list):
        for item in parsed:
            yield from _records(item, layouts, prefix)
    elif isinstance(parsed, dict):
        if values := [slot.layout for layout in layouts for slot in layout.values]:
            for value in list(parsed.values()):
                yield from _records(value, values, f"{prefix}*.")
        else:
            yield prefix, parsed, [key for layout in layouts for key in layout.tag_keys]
            for key, value in list(parsed.items()):
                if isinstance(value, dict | list):
                    inner = [slot.layout for layout in layouts for slot in layout.slots if key in slot.keys]
                    yield from _records(value, inner, f"{prefix}{key}.")
