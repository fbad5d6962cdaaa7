"""`Commands.forget`: whose fields it erases, what it refuses, and what projections learn."""

import asyncio
import runpy
from dataclasses import dataclass

import msgspec
import pytest
from manual import block
from pydantic import AliasChoices, BaseModel, Field, RootModel

import rewind
from rewind import ErasedFields, InvalidArgument, NewEvent
from rewind.app import AsyncCommands, Codec, Commands, UndecodableEvent
from rewind.app.commands.forgetting import rounds


@dataclass
class Placed:
    customer: int | list[int]
    cents: int = 990
    name: str | None = None


@dataclass
class Referred:
    customer: int


@dataclass
class Shipped:
    address: str = "(forgotten)"


class Line(msgspec.Struct, rename="camel"):
    sku: str
    gift_text: str = ""


class Wrapped(msgspec.Struct, rename="camel"):
    customer: int
    order_lines: list[Line] | None = None


class Registered(BaseModel):
    customer: int
    email: str | None = Field(None, serialization_alias="eMail", validation_alias=AliasChoices("eMail", "mail"))


@dataclass
class Sent:
    customer: int
    recipient: int
    name: str = ""
    to: str = ""


def from_ordered(data) -> Placed:
    return Placed(data["id"], name=data.get("buyer"))


PERSONAL = {
    Placed: {"name": "customer"},
    Shipped: {"address": "customer"},
    Wrapped: {"order_lines.gift_text": "customer"},
    Registered: {"email": "customer"},
    Sent: {"name": "customer", "to": "recipient"},
}
TAGS = {"customer": "customer", "recipient": "customer", "email": "email"}


def codec_with(personal=None, tags=TAGS, **options):
    union = Placed | Referred | Shipped | Wrapped | Registered | Sent
    return Codec(union, tags=tags, personal=PERSONAL | (personal or {}), **options)


CODEC = codec_with()


def commands(store, codec=CODEC, cls=Commands):
    return cls(store, codec, tuple, lambda state, event: (*state, event))


def write(store, stream, *values):
    store.append(stream, [each if isinstance(each, NewEvent) else CODEC.encode(each) for each in values])


def stored(store):
    return repr(list(store.read_all(ordered=True)))


def matched(results):
    return {stream: result.matched for stream, result in results.items()}


def test_persons_lose_their_fields_and_all_else_stays(store, monkeypatch):
    monkeypatch.setattr(rounds, "ERASED_VERSIONS_MAX", 1)
    write(store, "a", Shipped("Elm"), Placed(7, name="Ada"), Shipped("Elm"))
    write(store, "b", Placed(70, name="Bob"), Shipped("Oak"))
    write(store, "c", Sent(70, 8, "Bob", "Cleo"))
    orders, before = commands(store), stored(store)
    orders.load("a")

    planned = orders.forget("customer:7", "customer:8", dry_run=True)
    assert stored(store) == before
    results = orders.forget("customer:7", "customer:8")

    assert planned == {"a": ErasedFields({"name": 1, "address": 2}, None), "c": ErasedFields({"to": 1}, None)}
    assert (matched(results), results["a"].tombstone.version) == (matched(planned), store.version("a"))
    assert orders.execute("a", lambda state: [state[0]]).state == (Shipped(), Placed(7), Shipped(), Shipped())
    assert orders.load("b").state + orders.load("c").state == (
        Placed(70, name="Bob"),
        Shipped("Oak"),
        Sent(70, 8, "Bob"),
    )
    assert orders.forget("customer:8") == {}


def test_asyncio_forgets_only_within_its_context_and_prefix(store, url):
    other = store.with_context("default")
    for target, stream in ((store, "a"), (store, "b"), (other, "a")):
        write(target, stream, Placed(7, name="Ada"))

    async def forget():
        async with await rewind.connect_async(url) as own:
            return await commands(own, cls=AsyncCommands).forget("customer:7", prefix="a")

    assert matched(asyncio.run(forget())) == {"a": {"name": 1}}
    assert (stored(store).count("Ada"), stored(other).count("Ada")) == (1, 1)


@pytest.mark.parametrize(
    "events",
    [
        (Placed(7), Referred(8), Shipped("Elm")),
        (Placed(7), Shipped("Elm"), Referred(8)),
        (Placed([7, 8], name="Elm"),),
    ],
)
def test_an_ambiguous_owner_is_refused_before_any_write(store, events):
    write(store, "a", Placed(7, name="Ada"))
    write(store, "z", *events)
    orders, before = commands(store), stored(store)

    for person in ("customer:7", "customer:8"):
        with pytest.raises(InvalidArgument, match=r"may belong to another person.*skip=\['z'\]"):
            orders.forget(person)

    assert stored(store) == before
    assert list(orders.forget("customer:7", skip=["z"])) == ["a"]
    assert list(orders.forget("customer:7", "customer:8")) == ["z"]
    assert "Elm" not in stored(store)


def test_an_erased_event_may_have_named_the_owner(store):
    write(store, "a", Placed(7), Referred(8), Shipped("Elm"))
    store.erase("a", [1])

    with pytest.raises(InvalidArgument, match="another person"):
        commands(store).forget("customer:8")


def test_a_truncated_event_may_have_named_the_owner(store):
    write(store, "a", Placed(7), Shipped("Elm"), Referred(8), Shipped("Oak"))
    store.truncate_stream("a", 2)
    orders, before = commands(store), stored(store)

    with pytest.raises(InvalidArgument, match=r"event 2 .* another person.*skip=\['a'\]"):
        orders.forget("customer:8")

    assert stored(store) == before
    store.erase_fields("a", [4], ["address"])
    assert orders.forget("customer:8", skip=["a"]) == {}
    assert ("Elm" in stored(store), "Oak" in stored(store)) == (True, False)


def test_an_expired_event_leaves_no_tombstone_and_may_have_named_the_owner(store, monkeypatch):
    write(store, "a", Placed(7), Shipped("Elm"), Referred(8))
    read = rewind.Store.read
    monkeypatch.setattr(rewind.Store, "read", lambda self, stream, **_: read(self, stream, after=1))  # as if expired

    with pytest.raises(InvalidArgument, match="another person"):
        commands(store).forget("customer:8")


def test_an_imported_stream_shows_its_truncation_only_by_a_later_tombstone(store):
    write(store, "a", Shipped("Elm"), Referred(8), NewEvent("$truncated", b'{"before":2}'))
    write(store, "b", Referred(9), Shipped("Oak"), NewEvent("$truncated", b'{"before":2}'))

    with pytest.raises(InvalidArgument, match="another person"):
        commands(store).forget("customer:8")
    assert list(commands(store).forget("customer:9")) == ["b"]


def test_a_stream_that_names_its_owner_after_a_truncation_or_begins_again_is_forgotten(store):
    write(store, "a", Placed(7), Referred(7), Shipped("Elm"))
    store.truncate_stream("a", 2)
    write(store, "b", Placed(8))
    store.delete_stream("b")
    write(store, "b", Shipped("Elm"), Referred(7))

    assert matched(commands(store).forget("customer:7")) == {"a": {"address": 1}, "b": {"address": 1}}


def test_a_skipped_type_names_its_owner_in_its_json_or_its_tags(store):
    write(store, "a", NewEvent("Gone", b'{"customer":7,"phone":"1"}'), Shipped("Elm"))
    write(store, "b", NewEvent("Gone", b'{"id":7,"phone":"1"}', tags=["customer:7"]))
    write(store, "c", Referred(7), NewEvent("Gone", b'{"customer":8,"phone":"2"}'))

    results = commands(store, codec_with({"Gone": {"phone": "customer"}}, old={"Gone": None})).forget("customer:7")

    assert matched(results) == {"a": {"phone": 1, "address": 1}, "b": {"phone": 1}}


def test_aliases_are_erased_and_tombstones_answer_for_attribute_names(store):
    write(store, "a", Wrapped(7, [Line("pen", "For Ada")]))
    write(store, "b", Registered(customer=7, eMail="Ada@shop.example"))
    write(store, "c", NewEvent("Registered", b'{"customer":7,"mail":"Ada@shop.example"}'))
    names = ("customer", "email", "order_lines", "order_lines.gift_text", "order_lines.sku")

    commands(store).forget("customer:7")
    tombstones = [CODEC.decode(next(store.read(stream, after=1))) for stream in "abc"]

    assert "Ada" not in stored(store)
    covered = [[name for name in names if each.covers(1, name)] for each in tombstones]
    assert covered == [["order_lines", "order_lines.gift_text"], ["email"], ["email"]]
    assert (tombstones[0].fields, tombstones[0].covers(1), tombstones[0].covers(2)) == (
        ("orderLines.giftText",),
        True,
        False,
    )


def test_a_field_that_a_function_has_read_covers_every_attribute(store):
    codec = codec_with({"Ordered": {"buyer": "customer"}}, old={"Ordered": from_ordered})
    write(store, "old", NewEvent("Ordered", b'{"id":7,"buyer":"Ada","net":1.00000000000000000001}'))
    write(store, "new", Placed(7, name="Ada"))

    commands(store, codec).forget("customer:7")
    (left, old), (_, new) = store.read("old"), store.read("new")

    assert left.data == b'{"id":7,"net":1.00000000000000000001}'
    assert codec.decode(old).covers(1, "name")
    assert Codec(Placed, old={"Ordered": from_ordered}).decode(old).covers(1, "name")
    assert not codec.decode(new).covers(1, "cents")


def test_an_id_stays_unless_it_is_named_so_a_repeated_command_stores_nothing(store):
    def place():
        return commands(store).execute("a", lambda _: [Placed(7, name="Ada")], id="1", metadata={"user": {"ip": "x"}})

    place()
    commands(store).forget("customer:7")
    assert (place().version, "Ada" in stored(store)) == (1, False)

    commands(store, codec_with({Placed: {"$id": "customer", "$metadata.user.ip": "customer"}})).forget("customer:7")
    event = next(store.read("a"))
    assert (event.id.int, event.metadata, event.erased) == (0, {"user": {}}, False)


def untyped(data):
    return from_ordered(data)


@pytest.mark.parametrize("listed", [{"buyer": "customer"}, {}])
@pytest.mark.parametrize("convert", [from_ordered, untyped])
def test_an_old_event_loses_the_metadata_and_the_id_that_its_class_lists(store, convert, listed):
    for stream, customer in ("a", 7), ("b", 8):
        write(store, stream, NewEvent("Ordered", b'{"id":%d}' % customer, metadata={"ip": stream, "shop": "x"}))
    personal = {Placed: {"$metadata.ip": "customer", "$id": "customer"}, "Ordered": listed}

    commands(store, codec_with(personal, old={"Ordered": convert})).forget("customer:7")

    theirs, other = next(store.read("a")), next(store.read("b"))
    assert (theirs.metadata, theirs.id.int == 0) == ({"shop": "x"}, True)
    assert (other.metadata["ip"], other.id.int == 0) == ("b", False)


def test_an_old_event_keeps_the_metadata_and_the_id_that_only_another_class_lists(store):
    write(store, "a", NewEvent("Ordered", b'{"id":7,"customer":7,"buyer":"Ada"}', metadata={"ip": "x"}))
    personal = {Placed: {"$metadata.ip": "customer", "$id": "customer"}, "Ordered": {"buyer": "customer"}}
    codec = Codec(
        Placed | Referred, tags={"customer": "customer"}, personal=personal, old={"Ordered": lambda _: Referred(7)}
    )

    commands(store, codec).forget("customer:7")

    event = next(store.read("a"))
    assert (b"Ada" in event.data, event.metadata, event.id.int == 0) == (False, {"ip": "x"}, False)


@pytest.mark.parametrize(("owner", "person"), [("customer", "customer:7"), ("recipient", "customer:8")])
def test_an_old_event_whose_classes_disagree_about_its_metadata_must_list_it(store, owner, person):
    def split(data) -> list[Placed | Sent]:
        return [Placed(data["id"]), Sent(data["id"], data["to"])]

    def forget(listed):
        personal = {Placed: {"$metadata.ip": "customer"}, Sent: {"$metadata.ip": "recipient"}, "Ordered": listed}
        commands(store, codec_with(personal, old={"Ordered": split})).forget(person)

    write(store, "a", NewEvent("Ordered", b'{"id":7,"to":8}', metadata={"ip": "x"}))
    with pytest.raises(InvalidArgument, match=r"give '\$metadata.ip' different owners: list it under 'Ordered'"):
        forget({})
    assert next(store.read("a")).metadata == {"ip": "x"}

    forget({"$metadata.ip": owner})
    assert not next(store.read("a")).metadata


def test_copies_made_meanwhile_are_erased_and_only_new_data_makes_it_give_up(store, monkeypatch):
    erase, copies, later = store.erase_fields, [Shipped("Elm")], Shipped()

    def copy_and_erase(_, *arguments):
        write(store, "a", copies.pop() if copies else later)
        return erase(*arguments)

    monkeypatch.setattr(rewind.Store, "erase_fields", copy_and_erase)
    monkeypatch.setattr(rounds, "ROUNDS_MAX", 3)
    write(store, "a", Referred(7), Shipped("Elm"))

    assert matched(commands(store).forget("customer:7")) == {"a": {"address": 2}}
    later = Shipped("Oak")
    with pytest.raises(rewind.Unavailable, match="keeps getting personal data"):
        commands(store).forget("customer:7")


def test_an_event_that_would_become_unreadable_is_refused_without_quoting_it(store):
    write(store, "a", Placed(7, name="Ada"))
    write(store, "b", Wrapped(7, [Line("Ada")]))
    before = stored(store)

    with pytest.raises(UndecodableEvent, match="give those fields a default") as raised:
        commands(store, codec_with({Wrapped: {"order_lines.sku": "customer"}})).forget("customer:7")

    assert ("Ada" in str(raised.value), stored(store)) == (False, before)


@pytest.mark.parametrize(
    "events",
    [
        (NewEvent("Shipped", b'{"customer":8,"address":"Oak"}'),),
        (NewEvent("Unknown", b'{"customer":8}'), Shipped("Oak")),
        (NewEvent("Called", b'{"phone":"1"}'),),
    ],
)
def test_an_owner_that_only_the_json_or_only_the_class_has_is_ambiguous(store, events):
    @dataclass
    class Called:
        phone: str = ""
        customer: int | None = None

    personal = {Shipped: {"address": "customer"}, Called: {"phone": "customer"}}
    codec = Codec(Placed | Shipped | Called, tags={"customer": "customer"}, personal=personal)
    write(store, "a", *events, Placed(7))

    with pytest.raises(InvalidArgument, match="another person"):
        commands(store, codec).forget("customer:7")


@pytest.mark.parametrize("name", ["Registered", "Joined"])
def test_a_field_that_is_listed_by_its_key_loses_its_tag(store, name):
    def from_joined(data) -> Registered:
        return Registered(**data)

    personal = {name: {"mail": "customer"}} | ({Registered: {"email": "customer"}} if name == "Joined" else {})
    codec = Codec(Registered | Sent, tags=TAGS, old={"Joined": from_joined}, personal=personal)
    write(store, "a", NewEvent(name, b'{"customer":7,"mail":"Ada"}', tags=["customer:7", "email:Ada"]))

    commands(store, codec).forget("customer:7")

    assert next(store.read("a")).tags == ("customer:7",)


@pytest.mark.parametrize("path", ["parcels.address", "parcels.root.address"])
def test_a_path_leads_through_a_root_model(store, path):
    class Packed(BaseModel):
        customer: int
        parcels: RootModel[list[Shipped]]

    codec = Codec(Packed, tags={"customer": "customer"}, personal={Packed: {path: "customer"}})
    write(store, "a", NewEvent("Packed", b'{"customer":7,"parcels":[{"address":"Elm"}]}'))

    assert matched(commands(store, codec).forget("customer:7")) == {"a": {"parcels.address": 1}}


def test_a_constructor_may_be_annotated_with_names_that_only_type_checkers_import(store):
    @dataclass(init=False)
    class Named:
        customer: int
        name: str | None = None

        def __init__(self, customer: Unimported, name=None):  # noqa: F821
            self.customer, self.name = customer, name

    codec = Codec(Named, tags={"customer": "customer"}, personal={Named: {"name": "customer"}})
    write(store, "a", NewEvent("Named", b'{"customer":7,"name":"Ada"}'))

    assert matched(commands(store, codec).forget("customer:7")) == {"a": {"name": 1}}


def test_mistakes_are_refused(store):
    mistakes = [
        ("no field that Placed", lambda: codec_with({Placed: {"nmae": "customer"}})),
        ("no field that Placed", lambda: codec_with({Placed: {"name.first": "customer"}})),
        ("no field that Wrapped", lambda: codec_with({Wrapped: {"order_lines.gift": "customer"}})),
        ("needs a default", lambda: codec_with({Sent: {"recipient": "customer"}})),
        ("field in `tags`", lambda: codec_with({Placed: {"name": "cents"}})),
        ("cannot be personal", lambda: codec_with({Placed: {"$tags.customer": "customer"}})),
        ("its own label", lambda: codec_with(tags=TAGS | {"name": "name", "to": "name"})),
        ("no stored name", lambda: codec_with({"Plcaed": {}})),
        ("its owner", lambda: codec_with({Placed: ["name"]})),
        ("may have other fields", lambda: codec_with(old={"Ordered": from_ordered})),
        ("no personal fields", lambda: commands(store, Codec(Placed)).forget("customer:7")),
        ("each person", lambda: commands(store).forget("7")),
        ("each person", lambda: commands(store).forget(["customer:7"])),
        ("must list streams", lambda: commands(store).forget("customer:7", skip="a")),
    ]

    for text, mistake in mistakes:
        with pytest.raises(InvalidArgument, match=text):
            mistake()


def test_the_examples_of_the_manual_run(url, tmp_path, monkeypatch):
    monkeypatch.setenv("REWIND_SERVERS", url)
    (tmp_path / "page.py").write_text(block("forgetting-example", "forgetting-fields"), "utf-8")

    with runpy.run_path(str(tmp_path / "page.py"))["names"]() as names:
        assert names == {"order-1": (1, None)}


@pytest.mark.parametrize("stream", ["customer-7", "shop/customer:7", "{customer_7}"])
def test_a_persons_own_stream_that_names_no_owner_is_refused_until_it_is_erased_or_skipped(store, stream):
    write(store, stream, Shipped("Elm"))
    write(store, "a", Placed(7, name="Ada"))
    before = stored(store)

    with pytest.raises(InvalidArgument, match=r"named after the person.*address.*erase_fields"):
        commands(store).forget("customer:7")

    assert stored(store) == before
    assert matched(commands(store).forget("customer:7", skip=[stream], dry_run=True)) == {"a": {"name": 1}}
    store.erase_fields(stream, rewind.ALL, ["address"])
    assert matched(commands(store).forget("customer:7")) == {"a": {"name": 1}}


def test_a_stream_that_only_has_a_persons_number_or_names_its_owner_later_is_no_obstacle(store):
    for stream in "cart-7", "customer-17", "customer-70", "noncustomer-7":
        write(store, stream, Shipped("Oak"))
    write(store, "customer-7", Shipped("Elm"), Referred(7))

    assert matched(commands(store).forget("customer:7")) == {"customer-7": {"address": 1}}


def test_a_subclass_inherits_its_personal_fields_unless_it_has_an_entry(store):
    gift, stock = (dataclass(type(name, (Placed,), {})) for name in ("Gift", "Stock"))
    late = dataclass(type("Late", (stock,), {}))
    codec = Codec(
        Placed | gift | stock | late, tags={"customer": "customer"}, personal={Placed: PERSONAL[Placed], stock: {}}
    )
    for cls in Placed, gift, stock, late:
        store.append(cls.__name__, codec.encode(cls(7, name="Ada")))

    assert matched(commands(store, codec).forget("customer:7")) == {"Placed": {"name": 1}, "Gift": {"name": 1}}
