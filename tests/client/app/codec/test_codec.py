"""The codec: stored names, old types, tags, and errors that quote no data."""

import pickle
from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal
from typing import Annotated

import msgspec
import pydantic
import pytest
from app_examples.domain import CODEC, Added, Rang, append

from rewind import ALL, Event, InvalidArgument
from rewind.app import Codec, Erased, UndecodableEvent


class Booked(msgspec.Struct):
    guest: str | None
    rooms: frozenset[int] = frozenset()


class Paid(pydantic.BaseModel):
    amount: Decimal = pydantic.Field(alias="Amount")


@dataclass
class Ambiguous:
    inner: Added | Rang


def event(name, data):
    return Event("s", 7, name, data, 0, 0, 0, bytes(16), None)


@pytest.mark.parametrize("value", [Rang("é", datetime(2030, 1, 1, tzinfo=UTC)), Booked("Ada"), Paid(Amount="9.90")])
def test_each_kind_of_class_comes_back_equal(value):
    codec = Codec(Annotated[Rang | Booked, "a note"] | Paid)
    new = codec.encode(value)

    assert (new.type, codec.decode(event(new.type, new.data))) == (type(value).__name__, value)


def test_old_names_are_read_converted_or_skipped():
    old = {"Added": Added, "Half": lambda data: Added(2 * data["n"]), "Retired": None}
    codec = Codec(Added, names={Added: "Plus"}, old=old)

    values = {name: codec.decode(event(name, b'{"n":2,"removed":1}')) for name in (*codec.types, "$timers")}

    assert values == {"Plus": Added(2), "Added": Added(2), "Half": Added(4), "Retired": None, "$timers": None}


def test_fields_give_tags():
    codec = Codec(Booked | Added, tags={"guest": "guest", "rooms": "room"})

    assert codec.encode(Booked("Ada", frozenset({2, 1}))).tags == ("guest:Ada", "room:1", "room:2")
    assert codec.encode(Booked(None)).tags == codec.encode(Added(1)).tags == ()


@pytest.mark.parametrize("name", ["Added", "Paid", "Old", "Forgotten", "Unknown"])
@pytest.mark.parametrize("data", [b'{"n":"secret","Amount":"secret"}', b"\xffsecret", b""])
def test_an_undecodable_event_is_named_but_not_quoted(name, data):
    codec = Codec(Added | Paid, old={"Old": lambda old: Added(int(old["n"])), "Forgotten": lambda _: None})

    with pytest.raises(UndecodableEvent, match="event 7 of stream 's'") as caught:
        codec.decode(event(name, data))

    error = caught.value
    assert (error.stream, error.version, error.type, error.__cause__, error.__context__) == ("s", 7, name, None, None)
    assert b"secret" not in pickle.dumps(error)


def test_the_error_names_the_field():
    with pytest.raises(UndecodableEvent, match=r"field n\)"):
        CODEC.decode(event("Added", b"{}"))


def test_tombstones_say_which_versions_they_cover(store):
    append(store, "s", 1, 2, 3)
    store.erase("s", [3])
    store.truncate_stream("s", 3)
    store.erase("s", ALL)

    erased, *_, last = map(CODEC.decode, store.read("s", after=None))
    others = [CODEC.decode(event("$erased", data)) for data in (b'{"versions":[3]}', b'{"before":3}', b"[")]

    assert erased == Erased("Added")
    assert [list(filter(each.covers, range(9))) for each in (last, *others)] == [[1, 2, 3, 4, 5], [3], [1, 2], []]


@pytest.mark.parametrize(
    "mistake",
    [
        lambda: Codec([Added]),
        lambda: Codec(Added | int),
        lambda: Codec(Ambiguous),
        lambda: Codec(Added | Rang, names={Added: "Rang"}),
        lambda: Codec(Added, names={Added: "$timers"}),
        lambda: Codec(Added, names={Rang: "R"}),
        lambda: Codec(Added, old={"Old": "Added"}),
        lambda: Codec(Added, tags={"m": "m"}),
        lambda: Codec(Added, tags={"n": "n"}).encode(Added({})),
        lambda: CODEC.encode(Booked("Ada")),
        lambda: CODEC.encode(Added(object())),
    ],
)
def test_mistakes_are_refused(mistake):
    with pytest.raises(InvalidArgument):
        mistake()
