"""The class `Codec`: objects to events and back, by the tables of its `Definition`."""

from codecs import BOM_UTF8
from collections.abc import Callable, Iterable, Mapping
from functools import cached_property
from typing import TYPE_CHECKING, Any, overload
from uuid import UUID

import msgspec

from rewind.app.base.interrupts import is_interrupt, raise_if_interrupt, succeeds
from rewind.app.base.logs import log
from rewind.app.codec.checking import Checker, CheckReport
from rewind.app.codec.comparison import lost_field
from rewind.app.codec.converting import Parts, Unconverted, foreign_result, parts_in
from rewind.app.codec.decoders import ClassDecoder, FunctionDecoder
from rewind.app.codec.defining import define
from rewind.app.codec.deletions import Erased, Tombstone, tombstone_of
from rewind.app.codec.deriving import Definition
from rewind.app.codec.errors import LEFT_OUT, SplitEvent, UndecodableEvent, UnreadableEvent, foreign_class, summary_of
from rewind.app.codec.fields import union_members
from rewind.app.codec.personal import Personal
from rewind.app.codec.serialization import serialize, why_unstorable
from rewind.app.codec.tagging import Tagger
from rewind.app.codec.view import CodecView
from rewind.errors import InvalidArgument
from rewind.events import TIMERS_TYPE, Event, NewEvent

if TYPE_CHECKING:
    from typing_extensions import TypeForm

Metadata = Mapping[str, Any] | None


class Codec[E]:
    """Stores the dataclasses, msgspec structs and pydantic models of a union as JSON.

    Usually the union is all that you give, as in `Codec(Placed | Paid)`. Each object is then stored as an event whose
    type, its *stored name*, is the name of its class.

    Define each class in one codec, and derive the others: `orders | payments` joins two, and `only` narrows one.

    Args:
        union: The classes of the events.
        names: The stored name of a class, if it is not the class's own name.
        old: For each stored name that is no longer written, how to read it: as a class, with a function of the parsed
            JSON, or not at all (None). A function may return a list or tuple, which splits the event. A key may also be
            an older class that is not in the union, with a function that converts its objects further.
        tags: Fields and their labels. Such a field gives its event the tag `label:value`. A collection gives one tag
            for each item, and None gives no tag.
        omit_unset: Do not store those fields of a pydantic model that were never set, so that they are unset when the
            event is read. This applies to all models of the codec.
        personal: For classes or stored names, the fields that `Commands.forget` erases, each with its owner, as in
            `{Placed: {"name": "customer"}}`. The owner is the field in `tags` that names the person. A subclass without
            an entry inherits that of its base; give it `{}` to keep its fields.
        repair: For classes or stored names, a function for stored data that does not fit. The function gets the parsed
            JSON, or else the bytes, and returns an object of the union, or None to skip the event.

    Raises:
        InvalidArgument: A class cannot be stored, a name is used twice, or a field is unknown.

    **Fields** of a dataclass or struct can hold None, `bool`, `int`, `float`, `str`, `bytes`, `Decimal`, `UUID`, enums,
    `datetime`, `date`, `time` and `timedelta`, and lists, tuples, sets, dicts, dataclasses and structs of these. For
    anything else, such as an IP address, use a pydantic model. If a field's union has several dataclasses, or members
    with equal fields, make them structs with a `tag`, or models with a `Literal` field, so that the codec can tell them
    apart.

    **Tags** are made of texts, integers, UUIDs, enums or dates. They are compared as text. A `datetime` outside UTC
    also gives the tag of its time in UTC, and a command's query also looks for that, as far as the limits allow.

    **Unset fields.** `omit_unset` suits events that change only some fields, as a PATCH request does. Dataclasses and
    structs can use `msgspec.UNSET` instead. SQL and other languages do not see an omitted field, and if you change the
    field's default, old events get the new default. A field is still stored if it was changed in place, or if its
    default varies. Pass a union's discriminator explicitly, because otherwise it is omitted too, and the event is
    refused.

    **ID types**, your subclasses of `str`, `int` and `UUID`, are stored as their plain values. They are read by calling
    the class, so its constructor runs like a validator. `OrderId | None` works, but `OrderId | int` does not, and
    `msgspec.Meta` cannot constrain an ID type: declare the plain type, or check the value in the command. In a pydantic
    model, the type needs `__get_pydantic_core_schema__`.

    **An ID type's tag** has the plain value, whatever the type's `__str__` or `__repr__` returns, and a query must
    spell the tag in that way. There are two exceptions, in which the tag is made with `str`: in a pydantic model, and
    for a subclass of `UUID` in a field that is declared as `UUID` or `Any`. So changing such an annotation to the
    subclass can change the tags of new events: keep the annotation, or query both spellings.
    """

    types: tuple[str, ...]
    """All stored names, the old ones included, except those that `only` has left out."""
    skipped_types: frozenset[str]
    """The stored names for which `decode` returns None."""
    accepts_erased: bool
    """Whether `Erased` is in the union."""

    def __init__(
        self,
        union: "TypeForm[E]",
        *,
        names: Mapping[type, str] | None = None,
        old: Mapping[Any, Callable[[Any], object] | None] | None = None,
        tags: Mapping[str, str] | None = None,
        omit_unset: bool = False,
        personal: Personal | None = None,
        repair: Mapping[Any, Callable[[Any], E | None]] | None = None,
    ) -> None:
        members = union_members(union)
        self.accepts_erased = Erased in members
        self._adopt(
            define(
                members,
                names or {},
                old or {},
                tags or {},
                omit_unset=omit_unset,
                personal=personal or {},
                repair=repair,
            )
        )

    def _adopt(self, definition: Definition, *, is_strict: bool = False) -> None:
        """Build the tables for encoding and decoding. A strict codec fails at the events that `only` has left out."""
        entries = definition.kept
        self._definition, self._entries, self._is_strict = definition, entries, is_strict
        self._personal = definition.personal
        self._names = {cls: name for cls, name in definition.names.items() if cls in definition.classes}
        self._tagger = Tagger({name: entries[name].labels or {} for name in self._names.values()})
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

    @staticmethod
    def _derive(definition: Definition, *, accepts_erased: bool, is_strict: bool = False) -> Codec[Any]:
        codec: Codec[Any] = object.__new__(Codec)
        codec.accepts_erased = accepts_erased
        codec._adopt(definition, is_strict=is_strict)
        return codec

    def __or__[A](self, other: Codec[A]) -> Codec[E | A]:
        """Return a codec for the classes of both. Each class keeps its settings, and so its stored bytes and tags.

        An erased event is accepted only if the codec that has its type has `Erased`. Raises `InvalidArgument` if a
        stored name has different classes or settings in the two, also one that `only` has left out.
        """
        if not isinstance(other, Codec):
            raise InvalidArgument("a codec can be joined only with a codec: give codec | Codec(A | B)")
        definition = self._definition.join(other._definition)
        return self._derive(definition, accepts_erased=self.accepts_erased or other.accepts_erased)

    @overload
    def only[A](self, a: "TypeForm[A]", /) -> Codec[A]: ...
    @overload
    def only[A, B](self, a: "TypeForm[A]", b: "TypeForm[B]", /) -> Codec[A | B]: ...
    @overload
    def only[A, B, C](self, a: "TypeForm[A]", b: "TypeForm[B]", c: "TypeForm[C]", /) -> Codec[A | B | C]: ...
    @overload
    def only[A, B, C, D](
        self, a: "TypeForm[A]", b: "TypeForm[B]", c: "TypeForm[C]", d: "TypeForm[D]", /
    ) -> Codec[A | B | C | D]: ...
    def only(self, *classes: Any) -> Codec[Any]:
        """Return a codec for some of the classes, with their settings. Type checkers take up to four, or a union.

        A reader skips the other stored names of this codec without decoding them, and still fails at an unknown name.
        A function in `old` or `repair` is run unless its annotated result has none of the classes or their bases. To
        accept erased events, name `Erased` too. A projection does not go back for a class that you add later, so
        rebuild it then.

        `Commands` never skip a class that is left out: they raise `UndecodableEvent`, because they would decide without
        that event. `forget` erases the personal fields of all classes, also of those that are left out.
        """
        if not (members := [cls for each in classes for cls in union_members(each)]):
            raise InvalidArgument("`only` needs the classes to keep, as in codec.only(Placed, Paid)")
        kept, accepts_erased = [cls for cls in members if cls not in (Erased, Tombstone)], Erased in members
        return self._derive(self._definition.narrow(kept, accepts_erased=accepts_erased), accepts_erased=accepts_erased)

    def _strict(self) -> Codec[E]:
        """Return the codec for commands, which fails at an event that `only` has left out."""
        if not self._definition.is_narrowed:
            return self
        return self._derive(self._definition, accepts_erased=self.accepts_erased, is_strict=True)

    @cached_property
    def _widened(self) -> Codec[Any]:
        """The codec that leaves out no class."""
        return self._derive(self._definition.whole(), accepts_erased=self.accepts_erased)

    def encode(self, value: E, *, id: UUID | None = None, metadata: Metadata = None) -> NewEvent:
        """Return the event for an object.

        Raises `InvalidArgument` for a foreign class, and unless the event is read back with its values and classes.

        So `NaN`, and a value of another type than is declared, are refused. These changes of form are accepted:

        - A tuple in a `list` field, a list in a `set` field, and an ID type in place of its plain type or the reverse,
          come back as the declared type.
        - A time with a `ZoneInfo` gets a fixed offset. Store the zone's name if you compute local times.
        - A field that its model excludes gets its default.
        - In a field of type `Any`, an object becomes a dict, and a tuple or set a list. A dict's key, a `Decimal`, a
          `UUID` and a time become text. `bytes` become base64, or UTF-8 in a model.
        """
        return self._encode(value, id, metadata)[0]

    def _encode(
        self, value: E, event_id: UUID | None, metadata: Metadata, stream: str = "", version: int = 0
    ) -> tuple[NewEvent, E]:
        """Return the event for an object, and the copy that a reader gets. `stream` and `version` are for errors."""
        name = self._name_of(type(value))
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
            copy, problem = None, summary_of(error, self._names)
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
        return NewEvent(name, data, event_id, metadata, tags=self._tagger.tags_of(name, value, copy)), copy

    def decode(self, event: Event) -> E | Erased | Tombstone | None:
        """Return the object in an event, or None for one to skip and for `$timers`. Raises `UndecodableEvent`.

        An erased event gives `Erased`, and the record of a deletion a `Tombstone`. A skipped event reaches neither
        `evolve`, handlers nor `after_commit`. If a function in `old` splits events, use `decode_all`.

        Functions in `old` and `repair` may run more than once. `repair` applies neither to new events nor to unknown
        types, and the fields of its result are not checked. If it raises, the event fails as before. The logger
        `rewind.app` notes the first repair of each stored name at INFO.

        **Validators and defaults.** The same logger warns once for each class whose validator or `__post_init__`
        changes a stored value, whose added field has a varying default, or which has a `FutureDatetime` or a
        `FutureDate`. To find out, the codec encodes each event again, so classes without such code are read faster. It
        cannot see a default that is computed at import, or a validator of your own that asks a database or the clock.
        """
        name = event.type
        if (decoder := self._decoders.get(name)) is None:
            if name in self.skipped_types:
                return None
            if event.is_tombstone:
                return tombstone_of(event, self._personal)
            reason = "is unknown: add its class to the codec, or list the type in `old`"
            reason = LEFT_OUT if name in self._definition.left_out else reason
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
                    "it begins with a byte order mark" if data.startswith(BOM_UTF8) else summary_of(error, self._names)
                )
            else:
                if type(value) in self._names:
                    return value
                return self._select(event, value)
            return self._repair(event, reason)  # Outside the `except` block, no error has a context that quotes data.
        raise UndecodableEvent(event.stream, event.version, name, reason)

    def decode_all(self, event: Event) -> tuple[E | Erased | Tombstone, ...]:
        """Return the objects in an event, in order: several if it is split, and none if it is skipped."""
        return () if (value := self._decode_split(event)) is None else tuple(parts_in(value))

    def _decode_split(self, event: Event) -> Any:
        """Return the result of `decode`, or the `Parts` of a split event."""
        try:
            return self.decode(event)
        except SplitEvent as split:
            return split.parts

    def _erased(self, name: str) -> Erased | None:
        """Return the object for an erased event, or None if its left-out class is decoded only for a repair."""
        classes = (entry := self._entries[name]).results()
        if classes and not self._is_strict and self._names.keys().isdisjoint(entry.possible_results):
            return None
        return Erased(name, classes[0].__name__ if len(classes) == 1 else name)

    def _select(self, event: Event, result: Any) -> E | None:
        """Return the object to give for a result that is not simply one of this codec's classes."""
        if type(result) is not Parts and type(result) not in self._definition.names:
            reason = result.reason if type(result) is Unconverted else foreign_result(result)
            raise UndecodableEvent(event.stream, event.version, event.type, reason)
        kept: list[E] = [part for part in parts_in(result) if type(part) in self._names]
        if self._is_strict and len(kept) < len(parts_in(result)):
            raise UndecodableEvent(event.stream, event.version, event.type, LEFT_OUT)
        if len(kept) > 1:
            raise SplitEvent.of(event, result if len(kept) == len(result) else Parts(kept))
        return kept[0] if kept else None

    def _placed(self, event: Event) -> list[tuple[str, Any]]:
        """Return the objects in an event, each after its place, which does not depend on what `only` has left out."""
        source = self._widened if self._definition.is_narrowed and (event.data or not event.erased) else self
        if event.type in self.skipped_types or (value := source._decode_split(event)) is None:  # noqa: SLF001
            return []
        placed = zip(value.places, value, strict=True) if type(value) is Parts else [("", value)]
        return [each for each in placed if type(each[1]) in self._names or type(each[1]) in (Erased, Tombstone)]

    def _erased_advice(self, name: str) -> str:
        """Return how to accept the erased events of a stored name, or "" if they are accepted."""
        if name in self._definition.erasable:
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

    def _view(self) -> CodecView:
        """Return what `forget` needs of this codec, with the classes that `only` has left out."""
        if self._definition.is_narrowed:
            return self._widened._view()  # noqa: SLF001
        return CodecView(
            types=self.types,
            encode=self.encode,
            decode=self._decode_split,
            fits=self._fits,
            reader_of=lambda name: self._decoders[name].decode_unchecked,
            reader_like=lambda event: self._decoder_of(event).decode_unchecked,
            tags_of=lambda value: self._tagger.tags_of(name, value) if (name := self._names.get(type(value))) else (),
            personal=self._personal,
            tagger=self._tagger,
        )

    def _fits(self, event: Event) -> bool:
        """Return whether an event that was read has needed no repair."""
        return event.type not in self._repairs or succeeds(self._decoders[event.type].decode_unchecked, event.data)

    def _without_skipped(self, events: Iterable[Event]) -> list[Event]:
        """Return those of some events that were read that give an object."""
        converted = (name for name, decoder in self._decoders.items() if isinstance(decoder, FunctionDecoder))
        skipped, may_skip = self.skipped_types, {*self._repairs, *converted}
        known = [event for event in events if event.type not in skipped]
        return [event for event in known if event.type not in may_skip or self.decode_all(event)]

    def _decoder_of(self, event: Event) -> ClassDecoder | FunctionDecoder:
        """Return the decoder that has read an event's data: that of its stored name, or that of its repair."""
        return (self._decoders if self._fits(event) else self._repairs)[event.type]

    def check(self, events: Iterable[Event], *, ignore: Iterable[str] = ()) -> CheckReport:
        """Read stored events, and report those that fail, and the keys that no field reads. It quotes no data.

        `events`: a blocking reader, such as `store.read_all(prefix="order-")`. `ignore`: the keys that are unread on
        purpose, and the fields that are changed on purpose, each after its stored name, as in "Paid.terminal".

        An event also fails if a validator or `__post_init__` changes a stored value, or if a field varies by itself.

        An unread key belongs to a field that was renamed or removed. To find one, the check removes and changes each
        key, so validators get other data than is stored. It runs neither `evolve` nor handlers, and has these limits:

        - It misses a renamed field of a model with `extra="allow"`, which reads every key, and a changed order in an
          `array_like` struct, which has no keys.
        - Of a type's events with the same keys, it searches only the first for unread keys. If your code reads a key
          only for certain values, give that key in `ignore`.
        - It prints `*` for a dictionary's keys, which are data. If the dictionary has since become a class, it prints
          the keys, which may be personal.
        - For a function in `old`, it reports only the top-level keys. Of one object it examines 1,000 keys.
        """
        checker = Checker(self._definition, self._decode_split, self._fits, self._decoder_of, self._widened.decode_all)
        return checker.check(events, ignore)

    def _name_of(self, cls: type) -> str:
        if cls not in self._names:
            raise foreign_class(cls)
        return self._names[cls]
