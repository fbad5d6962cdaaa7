"""Queries and `forget` give the same results whether events were stored as they are read, or are converted in `old`."""

from dataclasses import dataclass

import pytest
from app_examples.domain import evolve

from rewind import InvalidArgument, Match, NewEvent
from rewind.app import Codec, Commands


@dataclass
class Booked:
    account: int
    name: str | None = None


@dataclass
class Rushed(Booked):
    pass


@dataclass
class Noted:
    text: str


def split(data) -> list[Booked | Noted]:
    return [Booked(data["payer"]), Booked(data["payee"]), Noted("transfer")]


def either(data) -> Booked:
    return (Rushed if data["rush"] else Booked)(data["account"], data.get("who"))


def commands_with(store, **options):
    codec = Codec(Booked | Rushed | Noted, tags={"account": "account"}, **options)
    return Commands(store, codec, list, evolve)


def state_of(commands, **match):
    return commands.execute_query(Match(**match), "{k}s", lambda _: [], prefix="{k}").state


def test_a_query_gets_the_parts_with_its_tag_and_those_without_its_label(store):
    store.append("{k}s", NewEvent("Moved", b'{"payer":1,"payee":2}', tags=["account:1", "account:2"]))
    commands = commands_with(store, old={"Moved": split})

    assert state_of(commands, tags=["account:1"]) == [Booked(1), Noted("transfer")]
    assert state_of(commands, types=["Noted", "Moved"]) == [Noted("transfer")]
    assert state_of(commands, types=["Moved"]) == [Booked(1), Booked(2), Noted("transfer")]


def test_a_query_for_a_subclass_must_name_an_old_type_and_gets_only_that_subclass(store):
    store.append("{k}s", [NewEvent("Bought", b'{"account":1,"rush":%d}' % each) for each in (0, 1)])
    commands = commands_with(store, old={"Bought": either})

    with pytest.raises(InvalidArgument, match="'Rushed' but not 'Bought'"):
        state_of(commands, types=["Rushed"])
    assert state_of(commands, types=["Rushed", "Bought"]) == [Rushed(1)]


def test_the_personal_fields_of_a_subclass_count_for_a_function_that_is_annotated_with_its_base(store):
    store.append("s", NewEvent("Bought", b'{"account":1,"rush":1,"who":"Ada"}'))
    personal = {Rushed: {"name": "account"}}

    with pytest.raises(InvalidArgument, match="Bought"):
        commands_with(store, old={"Bought": either}, personal=personal).forget("account:1")
    commands = commands_with(store, old={"Bought": either}, personal=personal | {"Bought": {"who": "account"}})
    commands.forget("account:1")

    _, tombstone = store.read("s")
    assert commands.load("s").state == [Rushed(1)]
    assert commands._executor.model.codec.decode(tombstone).covers(1, "name")
