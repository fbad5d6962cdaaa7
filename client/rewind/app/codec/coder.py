"""The coder: objects to events and back, by the tables of a `Definition`. It is what `rewind.app` sees of a `Codec`."""

from codecs import BOM_UTF8
from collections.abc import Callable, Iterable, Mapping
from functools import cached_property
from typing import Any
from uuid import UUID

import msgspec

from rewind.app.base.interrupts import is_interrupt, raise_if_interrupt, succeeds
from rewind.app.base.logs import log
from rewind.app.codec.comparison import lost_field
from rewind.app.codec.converting import Parts, Unconverted, foreign_result, parts_in
from rewind.app.codec.decoders import ClassDecoder, FunctionDecoder
from rewind.app.codec.deletions import Erased, Tombstone, tombstone_of
from rewind.app.codec.deriving import Definition
from rewind.app.codec.errors import LEFT_OUT, SplitEvent, UndecodableEvent, UnreadableEvent, foreign_class, summary_of
from rewind.app.codec.serialization import serialize, why_unstorable
from rewind.app.codec.tagging import Tagger
from rewind.errors import InvalidArgument
from rewind.events import TIMERS_TYPE, Event, NewEvent

Metadata = Mapping[str, Any] | None


class Coder[E]:
    """The work of one `Codec`. A strict coder fails at the events that `only` has left out.

    `names` has the stored name of each class that it gives. `types`, `skipped_types` and `accepts_erased` are those of
    the `Codec`.
    """

    def __init__(self, definition: Definition, *, accepts_erased: bool, is_strict: bool = False) -> None:
        self.accepts_erased = accepts_erased
        entries = definition.kept
        self.definition, self._entries, self._is_strict = definition, entries, is_strict
        self.personal = definition.personal
        self.names = {cls: name for cls, name in definition.names.items() if cls in definition.classes}
        self.tagger = Tagger({name: entries[name].labels or {} for name in self.names.values()})
        self._decoders = {name: entry.decoder for name, entry in entries.items() if entry.decoder}
        self._repairs = {
            name: FunctionDecoder(entry.repair, entry.conversions, "repair")
            for name, entry in entries.items()
            if entry.repair
        }
        self._logged_repairs: set[str] = set()
        self.types = tuple(entries)
        skipped = entries.keys() - self._decoders.keys()
        self.skipped_types = frozenset({TIMERS_TYPE, *skipped, *(() if is_strict else definition.left_out)})

    def strict(self) -> Coder[E]:
        """Return the coder for commands."""
        if not self.definition.is_narrowed:
            return self
        return Coder(self.definition, accepts_erased=self.accepts_erased, is_strict=True)

    @cached_property
    def widened(self) -> Coder[Any]:
        """The coder that leaves out no class."""
        if not self.definition.is_narrowed:
            return self
        return Coder(self.definition.whole(), accepts_erased=self.accepts_erased)

    def name_of(self, cls: type) -> str:
        """Return a class's stored name, or raise `InvalidArgument`."""
        if cls not in self.names:
            raise foreign_class(cls)
        return self.names[cls]

    def names_read_as(self, cls: type) -> set[str]:
        """Return the stored names of a class and its subclasses, and those that a function may read as one of them."""
        classes = frozenset(each for each in self.names if cls in each.__mro__)
        converted = (name for name, each in self._entries.items() if each.may_give(classes))
        return {*map(self.name_of, classes or [cls]), *converted}

    def encode_and_read(
        self, value: E, event_id: UUID | None, metadata: Metadata, stream: str = "", version: int = 0
    ) -> tuple[NewEvent, E]:
        """Return the event for an object, and the copy that a reader gets. `stream` and `version` are for errors."""
        name = self.name_of(type(value))
        omit_unset = self._entries[name].omit_unset
        try:
            data = serialize(value, omit_unset=omit_unset)
        except (TypeError, ValueError, OverflowError, RecursionError, msgspec.EncodeError) as error:
            if succeeds(serialize, value, omit_unset=omit_unset):  # pydantic hides an interrupt in its error.
                raise
            raise InvalidArgument(why_unstorable(value)) from error
        decoder = self._decoders[name]
        try:
            copy, problem = (decoder.decode if decoder.needs_check else decoder.decode_unchecked)(data), None
        except Exception as error:  # noqa: BLE001 - validators may raise anything
            raise_if_interrupt(error)
            copy, problem = None, summary_of(error, self.names)
        if problem is not None or type(copy) is not type(value):
            advice = "give each field a value of its declared type, let an ID's class accept its stored value, "
            advice += "and declare no subclass of dict, list or set" + omit_unset * ", and set discriminators"
            raise UnreadableEvent(
                stream, version, name, f"cannot be read back ({problem or 'another class'}): {advice}"
            )
        if lost := lost_field(value, copy):
            raise InvalidArgument(
                f"field {lost} of {type(value).__name__} would be read back with another value or class: JSON keeps no "
                "infinity, NaN, secret, subclass of the declared class, or field with an alias for one direction only, "
                "and the classes of a union need a field that tells them apart. If it is of a subclass, convert it to "
                "the declared class"
            )
        return NewEvent(name, data, event_id, metadata, tags=self.tagger.tags_of(name, value, copy)), copy

    def decode(self, event: Event) -> E | Erased | Tombstone | None:
        """See `Codec.decode`."""
        name = event.type
        if (decoder := self._decoders.get(name)) is None:
            if name in self.skipped_types:
                return None
            if event.is_tombstone:
                return tombstone_of(event, self.personal)
            reason = "is unknown: add its class to the codec, or list the type in `old`"
            reason = LEFT_OUT if name in self.definition.left_out else reason
        elif not (data := event.data) and event.erased:
            return self._erased(name)
        else:
            try:
                value: E = (decoder.decode if decoder.needs_check else decoder.decode_unchecked)(data)
            except Exception as error:  # Validators and the functions in `old` may raise anything.
                # Bad data fails each time, so an error that does not recur was not caused by the data.
                if is_interrupt(error) or succeeds(decoder.decode_unchecked, data):
                    raise
                reason = (
                    "it begins with a byte order mark" if data.startswith(BOM_UTF8) else summary_of(error, self.names)
                )
            else:
                if type(value) in self.names:
                    return value
                return self._select(event, value)
            return self._repair(event, reason)  # Outside the `except` block, no error has a context that quotes data.
        raise UndecodableEvent(event.stream, event.version, name, reason)

    def decode_all(self, event: Event) -> tuple[E | Erased | Tombstone, ...]:
        """Return the objects in an event, in order: several if it is split, and none if it is skipped."""
        return () if (value := self.decode_split(event)) is None else tuple(parts_in(value))

    def decode_split(self, event: Event) -> Any:
        """Return the result of `decode`, or the `Parts` of a split event."""
        try:
            return self.decode(event)
        except SplitEvent as split:
            return split.parts

    def _erased(self, name: str) -> Erased | None:
        """Return the object for an erased event, or None if its left-out class is decoded only for a repair."""
        classes = (entry := self._entries[name]).results()
        if classes and not self._is_strict and self.names.keys().isdisjoint(entry.possible_results):
            return None
        return Erased(name, classes[0].__name__ if len(classes) == 1 else name)

    def _select(self, event: Event, result: Any) -> E | None:
        """Return the object to give for a result that is not simply one of this codec's classes."""
        if type(result) is not Parts and type(result) not in self.definition.names:
            reason = result.reason if type(result) is Unconverted else foreign_result(result)
            raise UndecodableEvent(event.stream, event.version, event.type, reason)
        kept: list[E] = [part for part in parts_in(result) if type(part) in self.names]
        if self._is_strict and len(kept) < len(parts_in(result)):
            raise UndecodableEvent(event.stream, event.version, event.type, LEFT_OUT)
        if len(kept) > 1:
            raise SplitEvent.of(event, result if len(kept) == len(result) else Parts(kept))
        return kept[0] if kept else None

    def placed(self, event: Event) -> list[tuple[str, Any]]:
        """Return the objects in an event, each after its place, which does not depend on what `only` has left out."""
        source = self.widened if event.data or not event.erased else self
        if event.type in self.skipped_types or (value := source.decode_split(event)) is None:
            return []
        placed = zip(value.places, value, strict=True) if type(value) is Parts else [("", value)]
        return [each for each in placed if type(each[1]) in self.names or type(each[1]) in (Erased, Tombstone)]

    def erased_advice(self, name: str) -> str:
        """Return how to accept the erased events of a stored name, or "" if they are accepted."""
        if name in self.definition.erasable:
            return ""
        return "add Erased to the codec's union" + self.accepts_erased * f", in the joined codec that has {name!r}"

    def _repair(self, event: Event, problem: str) -> E | None:
        """Return the object for data that does not fit, or raise `UndecodableEvent`."""
        reason = f"does not fit its class ({problem})"
        if (decoder := self._repairs.get(event.type)) is None:
            reason += ": a changed class needs a new stored name, and a bad event a function in `repair`"
            raise UndecodableEvent(event.stream, event.version, event.type, reason)
        try:
            value = decoder.decode(event.data)
        except Exception as error:  # noqa: BLE001 - it may raise anything
            raise_if_interrupt(error)
            reason += f", and its function in `repair` has raised {type(error).__name__}"
        else:
            if type(value) is not Unconverted:
                if event.type not in self._logged_repairs:
                    self._logged_repairs.add(event.type)
                    text = "event %d of stream %r is the first of type %r that needs `repair`: it %s"
                    log.info(text, event.version, event.stream, event.type, reason)
                return None if value is None else self._select(event, value)
            reason = value.reason
        raise UndecodableEvent(event.stream, event.version, event.type, reason)

    def reader_of(self, name: str) -> Callable[[bytes], Any]:
        """Return the function that reads a stored name's data, without repair."""
        return self._decoders[name].decode_unchecked

    def reader_like(self, event: Event) -> Callable[[bytes], Any]:
        """Return the function that has read an event's data."""
        return self.decoder_of(event).decode_unchecked

    def tags_of(self, value: object) -> Iterable[str]:
        """Return the tags that a decoded object would be stored with."""
        return self.tagger.tags_of(name, value) if (name := self.names.get(type(value))) else ()

    def fits(self, event: Event) -> bool:
        """Return whether an event that was read has needed no repair."""
        return event.type not in self._repairs or succeeds(self._decoders[event.type].decode_unchecked, event.data)

    def without_skipped(self, events: Iterable[Event]) -> list[Event]:
        """Return those of some events that were read that give an object."""
        converted = (name for name, decoder in self._decoders.items() if isinstance(decoder, FunctionDecoder))
        skipped, may_skip = self.skipped_types, {*self._repairs, *converted}
        known = [event for event in events if event.type not in skipped]
        return [event for event in known if event.type not in may_skip or self.decode_all(event)]

    def decoder_of(self, event: Event) -> ClassDecoder | FunctionDecoder:
        """Return the decoder that has read an event's data: that of its stored name, or that of its repair."""
        return (self._decoders if self.fits(event) else self._repairs)[event.type]
