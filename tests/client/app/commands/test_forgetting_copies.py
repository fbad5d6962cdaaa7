"""`forget` leaves no copy of a declared value: in reactions, timers, subclasses and the outcomes of repetitions."""

from dataclasses import dataclass
from datetime import UTC, datetime
from uuid import uuid4

import pytest
from app_examples.domain import evolve

from rewind import InvalidArgument, NewEvent
from rewind.app import Codec, Commands, Effects, Reactor, Timer, Timers, settle

AT = datetime(2999, 1, 1, tzinfo=UTC)


@dataclass
class Placed:
    customer: str
    name: str | None = None


@dataclass
class Rushed(Placed):
    pass


@dataclass
class Shipped:
    address: str | None = None


@dataclass
class Counted:
    pass


TAGS = {"customer": "customer"}
PERSONAL = {Placed: {"name": "customer", "$metadata.user.ip": "customer"}, Shipped: {"address": "customer"}}
CODEC = Codec(Placed | Shipped | Counted, tags=TAGS, personal=PERSONAL)
USER = {"user": {"ip": "PRIVATE", "role": "buyer"}}


def commands_on(store, codec=CODEC):
    return Commands(store, codec, list, evolve, propagate=["user"])


def users(store, kind):
    return [each.metadata.get("user") for each in store.read_all(types=[kind])]


def is_left(store):
    return any("PRIVATE" in f"{each.data} {each.metadata}" for each in store.read_all())


def test_a_reactors_copy_without_an_owner_is_named_and_then_erased_by_hand(store):
    commands = commands_on(store)
    commands.start("order", [Placed("7", "PRIVATE")])
    commands.start("other", [Placed("8")])

    def ship(value, _):
        return {f"parcel-{value.customer * 2}": lambda _: [Shipped(value.name or "kept")]}

    settle(Reactor(commands, "ship", CODEC, ship, prefix="o", after=None))

    with pytest.raises(InvalidArgument, match=r"'parcel-77' has an event whose cause is the person's.*erase_fields"):
        commands.forget("customer:7")
    store.erase_fields("parcel-77", [1], ["address"])
    commands.forget("customer:7")

    assert (is_left(store), commands.load("parcel-88").state) == (False, [Shipped("kept")])


def test_a_stream_with_a_persons_long_id_anywhere_in_its_name_is_not_passed_over(store):
    commands, person = commands_on(store), str(uuid4())
    commands.start(f"{{{person}}}profile", [Shipped("PRIVATE")])

    with pytest.raises(InvalidArgument, match="is named after the person"):
        commands.forget(f"customer:{person}")


def test_a_subclass_in_a_joined_codec_needs_an_entry(store):
    commands_on(store, Codec(Rushed, tags=TAGS)).start("order", [Rushed("7", "PRIVATE")])

    with pytest.raises(InvalidArgument, match="Rushed has a base with personal fields in another codec"):
        commands_on(store, CODEC | Codec(Rushed, tags=TAGS)).forget("customer:7")
    commands_on(store, CODEC | Codec(Rushed, tags=TAGS, personal={Rushed: {"name": "customer"}})).forget("customer:7")

    assert not is_left(store)


def test_timers_reactors_and_effects_inherit_all_but_the_declared_metadata_also_with_another_codec(store):
    commands, others = commands_on(store), commands_on(store, Codec(Counted))
    commands.start("order", [Placed("7"), Timer("t", AT)], metadata=USER)
    reader, options = CODEC.only(Placed), {"prefix": "order", "after": None}

    settle(
        Timers(commands, {"t": lambda *_: [Counted()]}, prefix="order"),
        Reactor(others, "r", reader, lambda *_: {"reaction": lambda _: [Counted()]}, **options),
        Effects(store, "e", reader, lambda *_: others.start("effect", [Counted()]), **options),
        now=AT,
    )
    commands.forget("customer:7")

    assert (users(store, "Counted"), is_left(store)) == ([{"role": "buyer"}] * 3, False)


def test_the_metadata_that_earlier_releases_have_stored_with_a_timer_is_erased_and_the_timer_fires(store):
    commands = commands_on(store)
    timers = NewEvent("$timers", b'{"t":"2999-01-01T00:00:00Z"}', metadata=USER)
    store.append("order", [timers, CODEC.encode(Placed("7"))])

    assert commands.forget("customer:7")["order"].matched["$timers"] == 1
    settle(Timers(commands, {"t": lambda *_: [Counted()]}, prefix="order"), now=AT)

    assert (users(store, "Counted"), is_left(store)) == ([{"role": "buyer"}], False)


def test_a_repetition_right_after_another_process_has_forgotten_returns_no_erased_value(store, monkeypatch):
    monkeypatch.setattr("rewind.app.commands.entries.TRUSTED_S", 60)
    commands, other = commands_on(store), commands_on(store)
    commands.start("order", [Placed("7", "PRIVATE")])
    other.execute("order", lambda _: [Counted()], id="a")
    other.forget("customer:7")

    again = commands.execute("order", lambda _: [Counted()], id="a")

    assert (again.is_repeated, again.state) == (True, [Placed("7"), Counted()])
