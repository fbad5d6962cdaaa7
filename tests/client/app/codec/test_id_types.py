"""An application's own types for IDs, and the errors for other types, with their ways out."""

from collections import OrderedDict
from dataclasses import dataclass, field, make_dataclass
from ipaddress import IPv4Address
from typing import Annotated, Any, Final, NewType
from uuid import UUID

import msgspec
import pydantic
import pytest
from app_examples.id_types import Key, Name, Number

from rewind import Event, InvalidArgument, Match, NewEvent
from rewind.app import Codec, Commands, UndecodableEvent

TEXT = "43ecf5b4-0566-4c4c-8a75-041ec0d59520"
ADDRESS = IPv4Address("192.0.2.1")


class Typed[T](str):
    __slots__ = ()


class Lowered(str):
    __slots__ = ()

    def __new__(cls, text):
        return super().__new__(cls, text.lower())


class Cents(int):
    def __new__(cls, amount, currency="EUR"):
        self = super().__new__(cls, amount)
        self.currency = currency
        return self


class Prefixed(UUID):
    def __str__(self):
        return f"cus_{self.hex}"


class Wrapping(UUID):
    def __init__(self, value):
        super().__init__(int=value.int)


class Money:
    def __init__(self, cents):
        self.cents = cents


@dataclass
class Card:
    number: str


@dataclass
class Cash:
    cents: int


class Address(pydantic.BaseModel):
    city: str


def holder(annotation):
    return make_dataclass("Holder", [("id", annotation), ("name", str | None, field(default=None))])


Inner = holder(IPv4Address)


def read(codec, data):
    return codec.decode(Event("s", 1, codec.types[0], data, 0, 0, 0, b"", None))


def forgetful(store, *classes, **options):
    personal = {cls: {"name": "id"} for cls in classes}
    union = classes[0] | classes[-1]
    codec = Codec(
        union, names={cls: f"T{n}" for n, cls in enumerate(classes)}, tags={"id": "id"}, personal=personal, **options
    )
    return Commands(store, codec, tuple, lambda state, event: (*state, event))


@pytest.mark.parametrize(
    ("annotation", "value", "stored", "tags"),
    [
        (Number, Number(7), "7", ["7"]),
        (Name | None, Name("a"), '"a"', ["a"]),
        (Key, Key(TEXT), f'"{TEXT}"', [TEXT]),
        (Typed[Card], Typed("a"), '"a"', ["a"]),
        (list[Number], [Number(1), Number(2)], "[1,2]", ["1", "2"]),
    ],
)
def test_an_id_is_stored_and_tagged_as_its_plain_value(annotation, value, stored, tags):
    for cls in holder(annotation), msgspec.defstruct("Holder", [("id", annotation), ("name", Any, None)]):
        codec = Codec(cls, tags={"id": "id"})

        event = codec.encode(cls(value))

        assert (event.data.decode(), event.tags) == (f'{{"id":{stored},"name":null}}', tuple(f"id:{n}" for n in tags))
        assert (type(copy := read(codec, event.data).id), copy) == (type(value), value)


def test_a_subclass_of_uuid_in_a_field_of_another_type_keeps_the_tag_that_released_versions_gave_it():
    own = Prefixed(TEXT)
    for annotation, value, text in (UUID, own, own), (Any, own, own), (list[UUID], [own], own), (Prefixed, own, TEXT):
        codec = Codec(cls := holder(annotation), tags={"id": "id"})

        assert codec.encode(cls(value)).tags == (f"id:{text}",)
    assert Codec(cls := holder(int), tags={"id": "id"}).encode(cls(Number(7))).tags == ("id:7",)


def test_an_id_and_its_plain_value_come_back_as_the_declared_type():
    for annotation, value in (Number, 7), (int, Number(7)), (Name, "a"), (str, Name("a")):
        codec = Codec(cls := holder(annotation))

        assert type(read(codec, codec.encode(cls(value)).data).id) is annotation


@pytest.mark.parametrize(
    ("annotation", "value"), [(Name, Lowered("a")), (Lowered, "A"), (Cents, Cents(5, "USD")), (Number, True), (Name, 7)]
)
def test_an_id_that_would_change_is_refused(annotation, value):
    with pytest.raises(InvalidArgument, match="field id"):
        Codec(cls := holder(annotation)).encode(cls(value))


@pytest.mark.parametrize(("annotation", "stored"), [(Number, "7.5"), (Number, '"07"'), (Name, "null"), (Key, '"x"')])
def test_stored_data_that_is_no_such_id_does_not_fit(annotation, stored):
    with pytest.raises(UndecodableEvent, match="field id"):
        read(Codec(holder(annotation)), f'{{"id":{stored}}}'.encode())


def test_a_query_finds_the_events_of_an_id_and_a_stream_may_be_one(store):
    commands = forgetful(store, cls := holder(Number))
    commands.execute(Name("{k}a"), lambda _: [cls(Number(7))])

    outcome = commands.execute_query(Match(tags=["id:7"]), "{k}b", lambda _: [], prefix="{k}")

    assert outcome.state == commands.load("{k}a").state == (cls(Number(7)),)


def test_an_id_type_of_a_model_keeps_its_own_text_as_its_tag(store):
    class Holder(pydantic.BaseModel):
        id: Annotated[
            Number, pydantic.GetPydanticSchema(lambda _, of: of(Annotated[int, pydantic.AfterValidator(Number)]))
        ]
        name: str | None = None

    commands = forgetful(store, Holder)
    commands.execute("s", lambda _: [Holder(id=7, name="Ada")])

    with pytest.raises(InvalidArgument, match="give 'id:<hidden>'"):
        commands.forget("id:7")
    assert list(commands.forget("id:<hidden>")) == ["s"]


@pytest.mark.parametrize(
    ("annotation", "value", "wrong", "right"),
    [
        (UUID, UUID(TEXT), TEXT.upper(), TEXT),
        (Key | None, Key(TEXT), TEXT.replace("-", ""), TEXT),
        (int, 7, " 7", "7"),
        (list[NewType("Id", int)], [7], "007", "7"),
        (Number, Number(7), "7\r\n", "7"),
        (str, "a", "a\n", "a"),
        (Lowered, Lowered("a"), "A", "a"),
        (UUID | msgspec.UnsetType, UUID(TEXT), TEXT.upper(), TEXT),
        (Final[int], 7, "007", "7"),
        (Name, Name("a"), Name("a"), "a"),
        (list[Number], [Number(7)], Number(7), "7"),
        (Prefixed, Prefixed(TEXT), Prefixed(TEXT), TEXT),
    ],
)
def test_forget_refuses_another_spelling_and_names_the_right_one(store, annotation, value, wrong, right):
    commands = forgetful(store, cls := holder(annotation), old={"Viewed": None})
    commands.execute("s", lambda _: [cls(value, "Ada")])

    for dry_run in True, False:
        with pytest.raises(InvalidArgument, match=f"give 'id:{right}'"):
            commands.forget(f"id:{wrong}", dry_run=dry_run)

    assert commands.forget(f"id:{right}")["s"].matched == {"name": 1}


def test_forget_refuses_an_id_of_another_type_unless_an_event_may_have_it(store):
    with pytest.raises(InvalidArgument, match="the stored value of an ID"):
        forgetful(store, holder(int)).forget("id:None")
    with pytest.raises(InvalidArgument, match=TEXT):
        forgetful(store, holder(int), holder(UUID), old={"Viewed": None}).forget(f"id:{TEXT.upper()}")

    assert forgetful(store, holder(int), holder(str)).forget("id:007") == {}
    assert forgetful(store, holder(int), old={"Viewed": None}).forget("id:C-7") == {}


def test_forget_takes_a_foreign_writers_spelling_beside_the_right_one(store):
    cls = holder(UUID)
    codec = Codec(cls, tags={"id": "id"}, old={"Old": None}, personal={"Old": {"name": "id"}})
    store.append("s", NewEvent("Old", f'{{"id":"{TEXT.upper()}","name":"Ada"}}'.encode()))

    assert list(Commands(store, codec, int, max).forget(f"id:{TEXT}", f"id:{TEXT.upper()}")) == ["s"]


def test_forget_finds_an_unlisted_key_in_an_id_whose_text_hides_its_value(store):
    cls = make_dataclass("Holder", [("id", int), ("name", Name | None, None)])
    old, personal = {"Old": lambda data: cls(data["id"], Name(data["who"]))}, {cls: {"name": "id"}, "Old": {}}
    store.append("s", NewEvent("Old", b'{"id":7,"who":"Ada"}'))

    with pytest.raises(UndecodableEvent, match="stored value in name"):
        Commands(store, Codec(cls, tags={"id": "id"}, old=old, personal=personal), int, max).forget("id:7")


def test_forget_says_that_a_validator_must_accept_the_default(store):
    def contact(accepted):
        def check(self):
            assert self.name in accepted

        return make_dataclass("Holder", [("id", int), ("name", Any, None)], namespace={"__post_init__": check})

    commands = forgetful(store, strict := contact(["Ada"]))
    commands.execute("s", lambda _: [strict(7, "Ada")])

    with pytest.raises(UndecodableEvent, match="let validators accept it"):
        commands.forget("id:7")
    assert list(forgetful(store, contact(["Ada", None])).forget("id:7")) == ["s"]


@pytest.mark.parametrize(
    ("annotation", "value", "problem"),
    [
        (IPv4Address, ADDRESS, "field id of Holder .*IPv4Address"),
        (Address, Address(city="Oslo"), "field id of Holder .*Address"),
        (dict[str, list[Inner]], {"Oslo": [Inner(ADDRESS)]}, r"field id\[\]\[\]\.id of .*IPv4Address"),
        (Card | Cash, Cash(1), "field id of Holder .* more than one dataclass"),
    ],
)
def test_an_error_names_the_field_that_only_a_model_can_store(annotation, value, problem):
    with pytest.raises(InvalidArgument, match=f"{problem}.*make the event a pydantic model") as refusal:
        Codec(cls := holder(annotation)).encode(cls(value))

    assert "Oslo" not in str(refusal.value)
    model = pydantic.create_model("Holder", id=(annotation, ...))
    assert Codec(model).encode(model(id=value))


def test_the_other_ways_out_work():
    with pytest.raises(InvalidArgument, match="structs with a `tag`"):
        Codec(holder(Card | Cash))
    card, cash = (msgspec.defstruct(name, [], tag=True) for name in ("Card", "Cash"))
    tagged = holder(card | cash)
    assert Codec(tagged).encode(tagged(cash()))

    with pytest.raises(InvalidArgument, match=r"field id.*no subclass of dict"):
        Codec(cls := holder(OrderedDict[str, int])).encode(cls(OrderedDict(a=1)))
    plain = holder(dict[str, int])
    assert Codec(plain).encode(plain(OrderedDict(a=1)))

    model = pydantic.create_model("Paid", name=(str, ""), price=(Any, ...))
    with pytest.raises(InvalidArgument, match=r"field price of Paid .*Money.*a serializer and a validator"):
        Codec(model).encode(model(price=Money(5)))
    validator = pydantic.PlainValidator(lambda given: given if isinstance(given, Money) else Money(given))
    converted = Annotated[Money, validator, pydantic.PlainSerializer(lambda money: money.cents)]
    model = pydantic.create_model("Paid", price=(converted, ...))
    assert Codec(model).encode(model(price=Money(5))).data == b'{"price":5}'


def test_an_id_whose_class_refuses_its_stored_value_is_named():
    with pytest.raises(InvalidArgument, match=r"field id.*let an ID's class accept its stored value"):
        Codec(cls := holder(Wrapping)).encode(cls(Wrapping(UUID(TEXT))))


def test_an_object_that_contains_itself_is_refused():
    event = (cls := holder(Any))([])
    event.id.append(event)

    with pytest.raises(InvalidArgument, match=r"field id\[\]\.id.* cannot be stored"):
        Codec(cls).encode(event)


def test_a_report_names_the_way_to_ignore_a_key(store):
    store.append("s", NewEvent("Card", b'{"number":"1","key":2}'))

    assert "give ignore=['Card.key']" in str(Codec(Card).check(store.read("s")))
    assert Codec(Card).check(store.read("s"), ignore=["Card.key"])


def test_a_constraint_on_an_id_type_gets_no_advice_on_unions():
    with pytest.raises(InvalidArgument, match=r"field id of Holder .*: declare a plain type") as refusal:
        Codec(holder(Annotated[Name, msgspec.Meta(max_length=5)]))

    assert "union" not in str(refusal.value)
    assert Codec(holder(Annotated[str, msgspec.Meta(max_length=5)]))


def test_the_advice_to_use_a_model_says_what_an_own_class_needs_there():
    class Weight(float):
        @classmethod
        def __get_pydantic_core_schema__(cls, _, handler):
            return handler(Annotated[float, pydantic.AfterValidator(lambda value: cls(value))])  # noqa: PLW0108

    for annotation in Weight, Weight | Name:
        with pytest.raises(InvalidArgument, match="__get_pydantic_core_schema__"):
            Codec(cls := holder(annotation)).encode(cls(Weight(1)))

    model = pydantic.create_model("Holder", id=(Weight, ...))
    assert Codec(model).encode(model(id=Weight(1)))
