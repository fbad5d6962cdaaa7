"""The class `Codec`: signatures and reference. `coder` has the logic."""

from collections.abc import Callable, Iterable, Mapping
from typing import TYPE_CHECKING, Any, overload
from uuid import UUID

from rewind.app.codec.checking import Checker, CheckReport
from rewind.app.codec.coder import Coder, Metadata
from rewind.app.codec.defining import define
from rewind.app.codec.deletions import Erased, Tombstone
from rewind.app.codec.deriving import Definition
from rewind.app.codec.fields import union_members
from rewind.app.codec.personal import Personal
from rewind.errors import InvalidArgument
from rewind.events import Event, NewEvent

if TYPE_CHECKING:
    from typing_extensions import TypeForm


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

    **Changing a class.** Under the same stored name, you may usually add a field with a constant default, or remove a
    field. A class that refuses unknown keys (`extra="forbid"`, `forbid_unknown_fields=True`) allows neither change: a
    removal breaks old events, and an addition breaks running versions. An `array_like` struct allows no removal,
    because its later fields would shift.

    **Several changes** need one function each. With `old={"Bought": to_sold, "Sold": Sold, Sold: to_paid}`, a `Bought`
    becomes a `Sold`, and then a `Paid`.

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
    """All stored names, also old ones and those that `old` skips, except those that `only` has left out."""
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
        definition = define(
            members, names or {}, old or {}, tags or {}, omit_unset=omit_unset, personal=personal or {}, repair=repair
        )
        self._adopt(definition, accepts_erased=Erased in members)

    def _adopt(self, definition: Definition, *, accepts_erased: bool) -> None:
        self._coder = coder = Coder[E](definition, accepts_erased=accepts_erased)
        self.types, self.skipped_types, self.accepts_erased = coder.types, coder.skipped_types, accepts_erased

    @staticmethod
    def _derive(definition: Definition, *, accepts_erased: bool) -> Codec[Any]:
        codec: Codec[Any] = object.__new__(Codec)
        codec._adopt(definition, accepts_erased=accepts_erased)
        return codec

    def __or__[A](self, other: Codec[A]) -> Codec[E | A]:
        """Return a codec for the classes of both. Each class keeps its settings, and so its stored bytes and tags.

        An erased event is accepted only if the codec that has its type has `Erased`. Raises `InvalidArgument` if a
        stored name has different classes or settings in the two, also one that `only` has left out.
        """
        if not isinstance(other, Codec):
            raise InvalidArgument("a codec can be joined only with a codec: give codec | Codec(A | B)")
        definition = self._coder.definition.join(other._coder.definition)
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
        definition = self._coder.definition.narrow(kept, accepts_erased=accepts_erased)
        return self._derive(definition, accepts_erased=accepts_erased)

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
        return self._coder.encode_and_read(value, id, metadata)[0]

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
        return self._coder.decode(event)

    def decode_all(self, event: Event) -> tuple[E | Erased | Tombstone, ...]:
        """Return the objects in an event, in order: several if it is split, and none if it is skipped."""
        return self._coder.decode_all(event)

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
        coder = self._coder
        checker = Checker(coder.definition, coder.decode_split, coder.fits, coder.decoder_of, coder.widened.decode_all)
        return checker.check(events, ignore)


def coder_of[E](codec: Codec[E]) -> Coder[E]:
    """Return the coder behind the codec that a class of this package was given, or refuse that argument."""
    if not isinstance(codec, Codec):
        raise InvalidArgument("codec is not a Codec: give Codec(A | B)")
    return codec._coder  # noqa: SLF001 - hidden only from applications
