"""`forget` leaves no declared value or refuses, and a tombstone covers only what may have changed."""

import asyncio
import enum
from dataclasses import dataclass, field
from datetime import date
from typing import Annotated, Any, NewType
from uuid import UUID, uuid4

import msgspec
import pydantic
import pytest
from pydantic import BaseModel, ConfigDict, Json, create_model, model_validator
from pydantic.alias_generators import to_camel
from typing_extensions import TypedDict

import rewind
from rewind import InvalidArgument, NewEvent
from rewind.app import AsyncCommands, Codec, Commands, UndecodableEvent
from rewind.app.commands.forgetting import search

TAGS = {"customer": "customer"}


class Camel(BaseModel):
    model_config = ConfigDict(alias_generator=to_camel, populate_by_name=True)


@dataclass
class Address:
    country: str = "NO"
    street_name: str | None = None


class Contact(TypedDict, total=False):
    street_name: str


class Street(msgspec.Struct, rename="camel"):
    street_name: str | None = None


class Box[T](msgspec.Struct):
    content: T


class Currency(enum.Enum):
    EUR = "eur"


@dataclass
class Placed:
    customer: int
    name: Any = None


@dataclass
class Shipped:
    address: str | None = None


@dataclass
class Sent:
    customer: int
    recipient: int
    name: str | None = None
    address: str | None = None


@dataclass
class Linked:
    customer: int = 0
    name: str | None = None
    after: "Linked | None" = None


def forget(store, codec, person="customer:7", **options):
    return Commands(store, codec, tuple, lambda state, _: state).forget(person, **options)


def write(store, name, data, stream="a", **options):
    store.append(stream, NewEvent(name, msgspec.json.encode(data), **options))


def stored(store):
    return b"".join(event.data for event in store.read_all())


def holder(annotation, base=Camel):
    if base is Camel:
        return create_model("Moved", __base__=Camel, customer=(int, ...), home=(annotation, ...))
    return msgspec.defstruct("Moved", [("customer", int), ("home", annotation)])


def codec_of(cls, *paths, **options):
    return Codec(cls, tags=TAGS, personal={cls: dict.fromkeys(paths, "customer")}, **options)


def test_a_model_that_is_completed_after_its_codec_loses_its_aliased_field(store, monkeypatch):
    cls = holder("Later")
    codec, misspelt = codec_of(cls, "home.street_name"), codec_of(cls, "home.stret")
    monkeypatch.setitem(globals(), "Later", create_model("Later", __base__=Camel, street_name=(str, "")))
    write(store, "Moved", {"customer": 7, "home": {"streetName": "Elm"}})

    with pytest.raises(InvalidArgument, match="no field that Moved stores"):
        forget(store, misspelt)

    assert forget(store, codec)["a"].matched == {"home.streetName": 1}


@pytest.mark.parametrize(
    ("cls", "path"),
    [
        (holder(Contact), "home.stret_name"),
        (holder(NewType("Home", Street), None), "home.stret_name"),
        (holder(Box[Street], None), "home.content.stret_name"),
        (holder(dict[str, Address]), "home.street_name"),
        (holder(dict[int, list[Contact]]), "home.street_name"),
        (holder(dict[int, dict[str, Street]], None), "home.street_name"),
    ],
)
def test_a_path_that_leads_nowhere_is_refused_by_forget_and_not_by_the_codec(store, cls, path):
    codec = codec_of(cls, path)
    write(store, "Moved", {"customer": 7, "home": {"content": {}} if "content" in path else {}})

    with pytest.raises(InvalidArgument, match="no field that Moved" if "stret" in path else "name the key"):
        forget(store, codec)

    assert forget(store, codec, "customer:8") == {}


def test_a_key_of_a_typed_dict_may_still_be_named_as_it_is_stored(store):
    codec = codec_of(holder(Contact), "home.streetName")
    write(store, "Moved", {"customer": 7, "home": {"streetName": "Elm"}})

    assert forget(store, codec)["a"].matched == {"home.streetName": 1}


def test_a_path_may_pass_a_class_that_contains_itself(store):
    codec = codec_of(Linked, "after.after.after.name")
    store.append("a", codec.encode(Linked(7, after=Linked(after=Linked(after=Linked(name="Ada"))))))

    assert forget(store, codec)["a"].matched == {"after.after.after.name": 1}


def test_the_limit_counts_declared_fields_and_those_of_one_event(store):
    inner = create_model("Inner", __base__=Camel, **{f"line_{n}": (str, "") for n in range(40)})
    codec = codec_of(holder(inner), *(f"home.line_{n}" for n in range(40)))
    write(store, "Moved", {"customer": 7, "home": {f"line{n}": "Elm" for n in range(40)}})
    write(store, "Moved", {"customer": 8, "home": {f"line{gap}{n}": "" for n in range(40) for gap in ("", "_")}}, "b")

    assert len(forget(store, codec)["a"].matched) == 40
    with pytest.raises(UndecodableEvent, match="over 64"):
        forget(store, codec, "customer:8")
    with pytest.raises(InvalidArgument, match="65 fields"):
        codec_of(holder(dict), *(f"home.{n}" for n in range(65)))


def test_a_key_that_a_validator_moves_is_refused_until_it_is_listed_and_then_covers_its_field(store):
    class Joined(BaseModel):
        customer: int
        name: str | None = None

        @model_validator(mode="before")
        @classmethod
        def rename(cls, data):
            return {"name": data.get("fullName")} | data

    write(store, "Joined", {"customer": 7, "fullName": "Ada"})
    listed = Codec(Joined, tags=TAGS, personal={Joined: {"name": "customer"}, "Joined": {"fullName": "customer"}})

    with pytest.raises(UndecodableEvent, match="stored value in name") as raised:
        forget(store, codec_of(Joined, "name"), dry_run=True)
    forget(store, listed)

    assert ("Ada" in str(raised.value), b"Ada" in stored(store)) == (False, False)
    assert [codec.decode(next(store.read("a", after=1))).covers(1, "name") for codec in (listed, Codec(Joined))] == [
        True,
        True,
    ]


@pytest.mark.parametrize(
    ("value", "convert"),
    [
        ("Ada", str.upper),
        (0, int),
        (False, bool),
        ("1815-12-10", lambda text: date.fromisoformat(text).year),
        ("eur", Currency),
        ("f", {"f": "female", "m": "male"}.__getitem__),
        (["Ada"], ", ".join),
        ({"first": "Ada"}, lambda parts: Address(street_name=parts["first"])),
        ("Ада", pydantic.SecretStr),
    ],
)
@pytest.mark.parametrize("keys", [{}, {"byuer": "customer"}])
def test_a_value_that_a_function_takes_from_an_unlisted_key_is_refused(store, value, convert, keys):
    old = {"Ordered": lambda data: Placed(data["id"], convert(data["buyer"]))}
    codec = Codec(Placed, tags=TAGS, old=old, personal={Placed: {"name": "customer"}, "Ordered": keys})
    write(store, "Ordered", {"id": 7, "buyer": value})

    with pytest.raises(UndecodableEvent, match="under 'Ordered'"):
        forget(store, codec)


def test_an_attribute_that_is_listed_as_a_key_and_json_within_a_text_are_refused(store):
    cls = msgspec.defstruct("Joined", [("customer", int), ("full_name", str, "")], rename="camel")
    write(store, "Joined", {"customer": 7, "fullName": "Ada"})
    write(store, "Moved", {"customer": 7, "home": '{"street_name":"Elm"}'}, "b")

    with pytest.raises(UndecodableEvent, match="stored value in full_name"):
        forget(store, Codec(cls, tags=TAGS, personal={"Joined": {"full_name": "customer"}}))
    with pytest.raises(InvalidArgument, match="no field"):
        forget(store, codec_of(holder(Json[Address]), "home.street_name"))


@pytest.mark.parametrize(
    "placeholder",
    [lambda _: "(unknown)", lambda _: "no currency", "customer {}".format, str, lambda _: uuid4(), Address],
)
def test_a_placeholder_is_no_stored_value(store, placeholder):
    def from_ordered(data) -> Placed:
        assert Currency(data["currency"]) and date.fromisoformat(data["day"])  # noqa: PT018
        return Placed(data["id"], data.get("buyer", placeholder(data["id"])))

    personal = {Placed: {"name": "customer"}, "Ordered": {"buyer": "customer"}}
    codec = Codec(Placed, tags=TAGS, old={"Ordered": from_ordered}, personal=personal)
    write(store, "Ordered", {"id": 7, "buyer": "Ada", "currency": "eur", "day": "2026-01-31", "note": "(unknown)"})

    assert (forget(store, codec)["a"].matched, forget(store, codec)) == ({"buyer": 1}, {})


@pytest.mark.parametrize("default", [0, -1, field(default_factory=uuid4), "function"])
def test_an_owner_that_is_not_stored_names_nobody(store, default):
    @dataclass
    class Called:
        phone: str = ""
        customer: int | UUID = None if default == "function" else default

    old = {"Rang": lambda data: Called(data.get("phone", ""), 0)}
    personal = {Called: {"phone": "customer"}, "Rang": {"phone": "customer"}}
    codec = Codec(Placed | Called, tags=TAGS, old=old, personal=personal)
    write(store, "Placed", {"customer": 7})
    write(store, "Rang" if default == "function" else "Called", {"phone": "555"})

    with pytest.raises(InvalidArgument, match="another person"):
        forget(store, codec)


@pytest.mark.parametrize("data", [b'{"customer":7,"address":"Elm"}', rb'{"\u0063ustomer":[7],"address":"Elm"}'])
def test_an_owner_that_only_the_json_has_is_found_without_a_tag(store, data):
    codec = Codec(Placed | Shipped, tags=TAGS, personal={Shipped: {"address": "customer"}})
    store.append("a", NewEvent("Shipped", data))
    write(store, "Shipped", {"customer": 8, "address": "Oak"}, "b")

    assert list(forget(store, codec)) == ["a"]


def test_an_owner_under_a_key_that_its_class_no_longer_reads_is_refused(store):
    cls = create_model("Called", phone=(str, ""), customer=(int, pydantic.Field(0, alias="customerId")))
    write(store, "Called", {"customer": 7, "phone": "555"})

    with pytest.raises(InvalidArgument, match="another person"):
        forget(store, codec_of(cls, "phone"))


@pytest.mark.parametrize("person", [uuid4(), "7", -7, Currency.EUR, [7]], ids=lambda each: type(each).__name__)
def test_an_owner_of_any_type_is_found(store, person):
    cls = msgspec.defstruct("Called", [("customer", type(person)), ("phone", str, "")])
    event = codec_of(cls, "phone").encode(cls(person, "555"))
    store.append("a", NewEvent(event.type, event.data))

    assert list(forget(store, codec_of(cls, "phone"), event.tags[0])) == ["a"]


@pytest.mark.parametrize("has_default", [False, True])
def test_an_owner_that_only_a_tag_has_is_refused(store, has_default):
    cls = msgspec.defstruct("Labelled", [("address", str, ""), *[("customer", int, -1)] * has_default])
    codec = Codec(Placed | cls, tags=TAGS, personal={cls: {"address": "customer"}})
    write(store, "Labelled", {"buyer": 7, "address": "Elm"}, tags=["customer:7"])

    with pytest.raises(InvalidArgument, match="another person"):
        forget(store, codec)


@pytest.mark.parametrize("others", [0, 30])
def test_the_search_misses_nothing_whether_or_not_it_turns_to_a_filter(store, url, monkeypatch, others):
    monkeypatch.setattr(search, "SEARCH_EVENTS", 4)
    codec = Codec(Placed | Shipped, tags=TAGS, personal={Shipped: {"address": "customer"}})
    for stream in (*"abcdef", "x-1", "x-2"):
        events = [codec.encode(Placed(7)), *[NewEvent("Other", b"{}")] * others, codec.encode(Shipped("Elm"))]
        store.append(stream, events)

    async def forget_some():
        async with rewind.connect_async(url) as own:
            return await AsyncCommands(own, codec, tuple, lambda state, _: state).forget("customer:7", prefix="x-")

    assert list(asyncio.run(forget_some())) == ["x-1", "x-2"]
    assert list(forget(store, codec)) == [*"abcdef"]


def test_a_function_covers_neither_other_classes_nor_other_owners(store):
    def from_ordered(data) -> Placed:
        return Placed(data["id"], data.get("name"))

    def from_posted(data) -> Sent:
        return Sent(data["from"], data["to"], data.get("sender"), data.get("street"))

    personal = {
        Sent: {"name": "customer", "address": "recipient"},
        "Ordered": {"name": "customer"},
        "Posted": {"sender": "customer", "street": "recipient"},
    }
    old = {"Ordered": from_ordered, "Posted": from_posted}
    codec = Codec(Sent | Placed, tags=TAGS | {"recipient": "customer"}, old=old, personal=personal)
    store.append("a", codec.encode(Sent(7, 8, "Ada", "Elm")))
    write(store, "Posted", {"from": 7, "to": 8, "sender": "Ada", "street": "Elm"}, "b")

    forget(store, codec)

    for reader, stream in ((codec, "a"), (codec, "b"), (Codec(Sent | Placed, old={"Ordered": from_ordered}), "a")):
        tombstone = reader.decode(next(store.read(stream, after=1)))
        assert (tombstone.covers(1, "name"), tombstone.covers(1, "address")) == (True, False)


def test_a_repair_neither_keeps_a_value_nor_hides_that_an_event_becomes_unreadable(store):
    def fix(data) -> Placed | None:
        return Placed(int(data["customer"]), data.get("nmae")) if data["customer"] else None

    line = msgspec.defstruct("Line", [("text", str)])
    personal = {Placed: {"name": "customer"}, "Placed": {"nmae": "customer"}}
    listed = Codec(Placed, tags=TAGS, personal=personal, repair={Placed: fix})
    write(store, "Placed", {"customer": "7", "nmae": "Ada"})
    write(store, "Placed", {"customer": None, "name": "Ada"}, "b")
    write(store, "Moved", {"customer": 7, "home": {"text": "Elm"}}, "c")

    with pytest.raises(UndecodableEvent, match="stored value in name"):
        forget(store, codec_of(Placed, "name", repair={Placed: fix}))
    with pytest.raises(UndecodableEvent, match="give those fields a default"):
        forget(store, codec_of(holder(line, None), "home.text", repair={"Moved": lambda _: None}))

    assert list(forget(store, listed)) == ["a"]
    assert listed.decode(next(store.read("a", after=1))).covers(1, "name")


def test_an_event_that_a_repair_skips_still_loses_its_fields(store):
    write(store, "Sent", {"customer": 7, "recipient": "nobody", "name": "Ada"})

    assert forget(store, codec_of(Sent, "name", repair={Sent: lambda _: None}))["a"].matched == {"name": 1}


def test_a_byte_order_mark_is_named(store):
    store.append("a", NewEvent("Placed", b'\xef\xbb\xbf{"customer":7,"name":"Ada"}'))

    with pytest.raises(UndecodableEvent, match="byte order mark"):
        forget(store, codec_of(Placed, "name"))
    with pytest.raises(InvalidArgument, match="byte order mark"):
        store.erase_fields("a", [1], ["name"])


def test_an_annotation_that_cannot_be_evaluated_does_not_stop_a_codec():
    def from_ordered(data) -> "date.missing":
        return Placed(data["id"])

    assert Codec(Placed, old={"Ordered": from_ordered}).types == ("Placed", "Ordered")


@pytest.mark.parametrize(
    ("who", "convert"),
    [
        ([7, "Ada", "King"], lambda who: Placed(who[0], " ".join(who[1:]))),
        ("7:Ada", lambda who: Placed(int(who[0]), who[2:])),
        ('{"customer":7,"name":"Ada"}', lambda who: Placed(**msgspec.json.decode(who))),
        ({"ada@x": {"is_checked": True}}, lambda who: Placed(7, list(who))),
        ({"ada@x": True}, lambda who: Placed(7, min(who))),
    ],
)
def test_a_value_that_shares_a_key_with_its_owner_or_is_itself_a_key_is_refused(store, who, convert):
    old = {"Ordered": lambda data: convert(data["who"])}
    codec = Codec(Placed, tags=TAGS, old=old, personal={Placed: {"name": "customer"}, "Ordered": {}})
    write(store, "Ordered", {"who": who})

    with pytest.raises(UndecodableEvent, match="stored value in name"):
        forget(store, codec)


def test_a_key_that_also_holds_another_persons_field_is_refused(store):
    def item(at):
        return str, pydantic.Field("", validation_alias=pydantic.AliasPath("names", at))

    cls = create_model("Paired", customer=(int, ...), recipient=(int, ...), name=item(0), address=item(1))
    personal = {cls: {"name": "customer", "address": "recipient"}}
    codec = Codec(cls, tags=TAGS | {"recipient": "customer"}, personal=personal)
    write(store, "Paired", {"customer": 8, "recipient": 7, "names": ["Bob", "Elm"]})

    with pytest.raises(UndecodableEvent, match="would also lose name"):
        forget(store, codec)

    assert b"Bob" in stored(store)


def test_a_field_with_the_key_of_an_owner_elsewhere_names_nobody(store):
    joined = create_model("Joined", customer=(int, pydantic.Field(alias="id")))
    packed = msgspec.defstruct("Packed", [("id", int), ("address", str, "")])
    codec = Codec(joined | packed, tags=TAGS, personal={packed: {"address": "customer"}})
    write(store, "Packed", {"id": 7, "address": "Elm"})
    write(store, "Joined", {"id": 8}, "b")
    write(store, "Packed", {"id": 7, "address": "Oak"}, "b")

    assert forget(store, codec) == {}


def test_an_owner_that_only_a_repair_gives_is_the_events_own(store):
    personal = {Placed: {"name": "customer"}, Shipped: {"address": "customer"}}
    repair = {Shipped: lambda data: Placed(data["who"], data.get("address"))}
    codec = Codec(Placed | Shipped, tags=TAGS, personal=personal, repair=repair)
    write(store, "Placed", {"customer": 7})
    write(store, "Shipped", {"who": 8, "address": ["Oak"]})
    write(store, "Shipped", {"who": 7, "address": ["Elm"]}, "b")
    write(store, "Shipped", {"address": ["Ash"]}, "c")

    assert list(forget(store, codec)) == ["b"]


@pytest.mark.parametrize(
    ("annotation", "path", "home"),
    [
        (dict[str, Address], "home.country.street_name", {"country": {"streetName": "Elm"}}),
        (pydantic.RootModel[Any], "home.root.street", {"street": "Elm"}),
        (pydantic.SkipValidation[Address], "home.street_name", {"streetName": "Elm"}),
        (Annotated[Address, pydantic.PlainValidator(dict)], "home.street_name", {"streetName": "Elm"}),
    ],
)
def test_a_path_is_followed_through_keys_like_fields_and_unvalidated_values(store, annotation, path, home):
    write(store, "Moved", {"customer": 7, "home": home})

    forget(store, codec_of(holder(annotation), path))

    assert b"Elm" not in stored(store)


def test_neither_a_property_nor_the_default_of_a_large_event_is_a_stored_value(store):
    @dataclass
    class Billed:
        customer: int
        lines: list[Address]
        home: Address = field(default_factory=Address)
        label = property(lambda self: f"{self.home.street_name} in {self.lines[0].country}")

    codec = Codec(Billed, tags=TAGS, personal={Billed: {"home": "customer"}, "Billed": {"label": "customer"}})
    write(store, "Billed", {"customer": 7, "lines": [Address()] * 600, "home": Address("SE", "Elm"), "label": "Elm"})

    assert forget(store, codec)["a"].matched == {"home": 1, "label": 1}
