"""Values that `encode` refuses because they would be lost, and those that it stores in another form."""

import math
import pickle
import runpy
from dataclasses import dataclass, field, make_dataclass
from datetime import UTC, date, datetime, time
from decimal import Decimal
from enum import Enum
from functools import reduce
from pathlib import Path
from typing import Annotated, Any, Literal, NamedTuple
from uuid import UUID, uuid4
from zoneinfo import ZoneInfo

import msgspec
import pytest
from manual import block, block_names
from pydantic import AnyUrl, BaseModel, Field, Json, PlainSerializer, RootModel, SecretStr, create_model

from rewind import ALL, Event, InvalidArgument, NewEvent
from rewind.app import Codec, Commands, Erased, UndecodableEvent

OSLO = ZoneInfo("Europe/Oslo")
Side = Enum("Side", {"LEFT": "left"})
Hand = Enum("Hand", {"LEFT": "left"})


class Debit(BaseModel):
    cents: int


class Credit(BaseModel):
    cents: int


class CardDebit(Debit):
    card: str


class Booking(BaseModel):
    debit: Debit


class Open(BaseModel, extra="allow"):
    cached: int = Field(0, exclude=True)


class Box[T](BaseModel):
    item: T


@dataclass(frozen=True)
class Payment:
    cents: int


class Refund(Payment):
    pass


@dataclass
class Reading:
    value: float | None = field(compare=False)


@dataclass
class Cached:
    value: Annotated[int, Field(exclude=True)] = 0


class Point(NamedTuple):
    x: int


class Size(NamedTuple):
    width: int


class Row(msgspec.Struct, array_like=True, tag=True):
    value: float | None


def in_dataclass(annotation, value):
    return make_dataclass("Holder", [("held", annotation)])(value)


def in_model(annotation, value):
    return create_model("Holder", held=(annotation, ...))(held=value)


def read(codec, new):
    return codec.decode(Event("s", 1, new.type, new.data, 0, 0, 0, b"", None))


@pytest.mark.parametrize(
    "value",
    [
        in_model(list[Debit | Credit], [Debit(cents=1), Credit(cents=1)]),
        in_model(Side | Hand, Hand.LEFT),
        in_dataclass(Point, Size(1)),
        in_model(Annotated[dict[str, int] | Debit, Field(union_mode="left_to_right")], {}).model_copy(
            update={"held": Debit(cents=1)}
        ),
        in_model(Any, Booking(debit=CardDebit(cents=1, card="4"))),
        in_model(Open, Open(mean=math.nan)),
        in_dataclass(Payment, Refund(1)),
        in_dataclass(frozenset[Payment], frozenset({Payment(1), Refund(2)})),
        in_dataclass(dict[int, Payment], {"1": Refund(1)}),
        in_dataclass(Payment, {"cents": 1, "card": "4"}),
        in_dataclass(Reading, Reading(math.inf)),
        in_dataclass(float, 2**53 + 1),
        in_dataclass(Any, Reading(math.inf)),
        in_dataclass(Any, Row(math.inf)),
        in_dataclass(Any, {7: math.nan}),
        in_dataclass(Any, {7: "a", "7": "b"}),
        in_dataclass(Any, {math.inf}),
    ],
)
def test_a_value_or_class_that_would_be_lost_is_refused(value):
    with pytest.raises(InvalidArgument, match="would be read back with another value or class"):
        Codec(type(value)).encode(value)


def test_a_secret_in_an_untyped_field_is_refused():
    value = in_model(Any, [SecretStr("key")])

    with pytest.raises(InvalidArgument, match=r"another value|cannot be stored as JSON"):  # by Pydantic's version
        Codec(type(value)).encode(value)


@pytest.mark.parametrize(
    ("value", "stored"),
    [
        (in_dataclass(list[int], (1, 2)), "[1,2]"),
        (in_dataclass(set[int], [2, 1, 2]), "[2,1,2]"),
        (in_dataclass(Point, (1,)), "[1]"),
        (in_dataclass(Payment | None, {"cents": 1}), '{"cents":1}'),
        (in_dataclass(Decimal, 0.1), "0.1"),
        (in_dataclass(Side, "left"), '"left"'),
        (in_dataclass(bytes, bytearray(b"a")), '"YQ=="'),
        (in_dataclass(datetime, datetime(2027, 10, 31, 2, 30, fold=1, tzinfo=OSLO)), '"2027-10-31T02:30:00+01:00"'),
        (in_dataclass(tuple[Payment, Any], (Payment(1), Refund(2))), '[{"cents":1},{"cents":2}]'),
        (in_dataclass(Any, [Decimal("1.10"), b"a", Side.LEFT, Row(1.5)]), '["1.10","YQ==","left",["Row",1.5]]'),
        (
            in_dataclass(Any, {UUID(int=0): time(9), 7: {date.min}}),
            f'{{"{UUID(int=0)}":"09:00:00","7":["0001-01-01"]}}',
        ),
        (in_model(Any, {None: Open(cached=1, n=2), True: RootModel[int](3)}), '{"None":{"n":2},"true":3}'),
        (in_model(Any, in_model(Annotated[int, PlainSerializer(lambda n: n * 100)], 1)), '{"held":100}'),
        (in_model(Cached, Cached(7)), "{}"),
        (in_model(Box, Box[int](item=1)), '{"item":1}'),
        (in_model(Json[list[int]], "[1]"), '"[1]"'),
        (in_model(tuple[Path, AnyUrl], ("/a", "http://localhost")), '["/a","http://localhost/"]'),
    ],
)
def test_a_change_of_form_is_stored_as_ever(value, stored, caplog):
    assert Codec(type(value)).encode(value).data.decode() == f'{{"held":{stored}}}'
    assert not caplog.messages


def test_a_deeply_nested_value_is_still_checked():
    kept, lost = (in_dataclass(Any, reduce(lambda inner, _: [inner], range(300), each)) for each in (1, math.inf))

    assert Codec(type(kept)).encode(kept).data.count(b"[") == 300
    with pytest.raises(InvalidArgument, match="field held"):
        Codec(type(lost)).encode(lost)


def test_an_unreadable_event_is_refused_without_being_quoted():
    with pytest.raises(InvalidArgument, match=r"cannot be read back \(ValidationError, field cents\)") as caught:
        Codec(Payment).encode(Payment("secret"))

    assert isinstance(caught.value, UndecodableEvent)  # Callers of commands catch this.
    assert caught.value.__context__ is None
    assert b"secret" not in pickle.dumps(caught.value)


class Address(BaseModel):
    city: str | None = None
    lines: list[str] = []


class Changed(BaseModel):
    name: str | None = None
    address: Address = Field(default_factory=Address)
    others: dict[str, Address] = {}


def test_unset_fields_are_omitted_only_on_request():
    value = Changed(others={"work": Address(city=None)})
    codec = Codec(Changed, omit_unset=True)

    assert codec.encode(value).data == b'{"others":{"work":{"city":null}}}'
    assert read(codec, codec.encode(value)).model_dump(exclude_unset=True) == {"others": {"work": {"city": None}}}
    assert Codec(Changed).encode(value).data == value.model_dump_json().encode()


def test_an_unset_field_that_was_changed_in_place_is_stored():
    filled, cleared = Changed(), Changed()
    filled.address.lines.append("1 Main St")
    cleared.address.city = None
    codec = Codec(Changed, omit_unset=True)

    assert codec.encode(filled).data == b'{"address":{"lines":["1 Main St"]}}'
    assert codec.encode(cleared).data == b'{"address":{"city":null}}'
    assert filled.model_fields_set == filled.address.model_fields_set == set()


def test_an_unset_field_whose_default_varies_is_stored():
    class Made(BaseModel):
        id: UUID = Field(default_factory=uuid4)
        day: date = Field(default_factory=lambda: datetime.now(UTC).date())

    value = Made()

    assert Codec(Made, omit_unset=True).encode(value).data == value.model_dump_json().encode()


def test_an_omitted_discriminator_is_refused():
    cat, dog = (create_model(name, kind=(Literal[name], name)) for name in ("cat", "dog"))
    value = in_model(Annotated[cat | dog, Field(discriminator="kind")], dog())

    with pytest.raises(InvalidArgument, match="set discriminators"):
        Codec(type(value), omit_unset=True).encode(value)


def test_an_erased_event_names_the_class_that_it_would_be_read_as(store):
    def converted(data) -> Payment:
        return Payment(**data)

    old = {"Renamed": Payment, "Converted": converted, "Unknown": lambda _: Reading(None)}
    codec = Codec(Payment | Reading | Erased, names={Payment: "Payment2"}, old=old)
    names = ["Payment2", *old]
    store.append("s", [NewEvent(name, b"{}") for name in names])
    store.erase("s", [1, 2, 3, 4])

    values = Commands(store, codec, list, lambda seen, value: [*seen, value]).load("s").state

    assert [value.current_type for value in values] == ["Payment", "Payment", "Payment", "Unknown"]
    assert values == list(map(Erased, names))
    assert Erased("Payment").current_type == "Payment"


def test_the_examples_of_the_manual_run(url, tmp_path, monkeypatch):
    (tmp_path / "page.py").write_text(block(*block_names("events-")), "utf-8")
    monkeypatch.setenv("REWIND_SERVERS", url)
    renamed = make_dataclass("Renamed", [("amount", int, 0)])

    page = runpy.run_path(str(tmp_path / "page.py"))
    with page["store"] as store:
        report = Codec(renamed, names={renamed: "Paid"}).check(store.read("invoice-1"))
        store.append("invoice-2", NewEvent("Ordered", b'{"buyer": "Bob", "at": "2026-03-01T09:00:00Z"}'))
        store.erase("invoice-2", ALL)
        codec = Codec(page["Placed"], old={"Ordered": page["Placed"]})
        erased, tombstone = map(codec.decode, store.read("invoice-2"))

    assert not report
    [failure] = report.failures
    assert (failure.type, failure.count, failure.stream, failure.version) == ("Placed", 1, "invoice-1", 1)
    assert [(each.type, each.key) for each in report.unread] == [("Paid", "cents")]
    assert (erased, erased.current_type, tombstone.type) == (Erased("Ordered"), "Placed", "$erased")


def test_only_omit_unset_leaves_out_the_fields_that_were_not_set():
    class Changed(BaseModel):
        name: str | None = None
        city: str | None = None

    assert Codec(Changed).encode(Changed(city="Oslo")).data == b'{"name":null,"city":"Oslo"}'
    assert Codec(Changed, omit_unset=True).encode(Changed(city="Oslo")).data == b'{"city":"Oslo"}'
