"""`forget` and `check` on generated classes of all three libraries, with aliases, nesting, ID types and old types."""

import json
from contextlib import suppress
from random import Random
from uuid import UUID

import msgspec
import pytest
from app_examples.drawn_records import KINDS, NUMBERS, WRAPPERS, record
from app_examples.id_types import Key, Name, Number
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from long_runs import scaled
from pydantic.alias_generators import to_camel, to_pascal

from rewind import Event, InvalidArgument, NewEvent
from rewind.app import Codec, Commands, UndecodableEvent
from rewind.app.commands.forgetting.ownership import Ownership
from rewind.app.commands.forgetting.search import Candidates
from rewind_cluster.deletion.erasure import ERASED_ID, ERASED_METADATA
from rewind_cluster.tags import EMPTY_MAP, join_tags

OWNERS = {  # Each type of an owner makes the plain value for a number.
    int: int,
    Number: int,
    Name: "c-{}".format,
    Key: lambda number: str(UUID(int=number)),
}
SECRETS = [(str, "PRIVATE"), (int, 4711), (list[str], ["PRIVATE"]), (Name, Name("PRIVATE")), (Number, Number(4711))]


@st.composite
def events(draw):
    """Return an event's class, a function that makes its object, its personal field's path, and its owner's type."""
    library = draw(st.sampled_from(sorted(KINDS)))
    wrappers = [each for each in WRAPPERS if each != "alias" or library == "pydantic"]
    has_id_types = library == "msgspec" and draw(st.booleans())  # pydantic would need their schemas.
    owner = draw(st.sampled_from(list(OWNERS))) if has_id_types else int
    kind, secret = draw(st.sampled_from(SECRETS[: None if has_id_types else 3]))
    annotation, value, path, name = kind, secret, "", "last_name"
    depth = draw(st.integers(0, 3))
    for level in range(depth, -1, -1):
        rename = draw(st.sampled_from([None, to_camel, to_pascal]))
        plain = {"kept_note": str} | ({} if level else {"customer_id": owner})
        kinds = KINDS[library][: None if level else 3]
        if library == "msgspec" and (level < depth or has_id_types):  # pydantic cannot hold a struct.
            kinds = [each for each in kinds if "pydantic" not in each]
        cls = record(draw(st.sampled_from(kinds)), rename, name, annotation, plain)
        arguments, path = {name: value, "kept_note": "KEPT"}, f"{name}.{path}"
        if level:
            annotate, wrap, step = WRAPPERS[draw(st.sampled_from(wrappers))]
            annotation, value, path, name = annotate(cls), wrap(cls(**arguments)), step + path, "inner_part"
    return cls, lambda customer: cls(customer_id=owner(customer), **arguments), path.rstrip("."), owner


@pytest.mark.slow
@settings(max_examples=scaled(120), deadline=None, suppress_health_check=list(HealthCheck), report_multiple_bugs=False)
@given(events(), st.sampled_from(["current", "renamed", "converted", "unlisted"]))
def test_a_declared_value_is_erased_or_refused_and_all_else_stays(store, event, age):
    (cls, make, path, owner), prefix = event, f"{{{next(NUMBERS)}}}"
    id_of = OWNERS[owner]
    person = f"customer:{id_of(7)}"
    plain = Codec(cls)
    personal, old = {cls: {path: "customer_id"}}, {"Old": cls}
    if age in ("converted", "unlisted"):  # An old event has the new one's JSON, and the value under a key of its own.
        template = plain.encode(make(id_of(7))).data.decode()
        secret = "4711" if "4711" in template else '"PRIVATE"'

        def convert(data):
            new = plain.encode(make(data["id"]))
            text = new.data.decode().replace(secret, json.dumps(data["who"])) if "who" in data else erased[0]
            return plain.decode(stored._replace(type=new.type, data=text.encode()))

        old, personal["Old"] = {"Old": convert}, {"who": "customer_id"} if age == "converted" else {}
    codec = Codec(cls, tags={"customer_id": "customer"}, old=old, personal=personal)
    commands = Commands(store, codec, tuple, lambda state, value: (*state, value))
    for customer in (7, 8):
        new = codec.encode(make(id_of(customer)))
        store.append(f"{prefix}{customer}", NewEvent("Old", new.data) if age == "renamed" else new)
    before = [event.data for event in store.read(f"{prefix}8")]

    assert codec.check(store.read_all(prefix=prefix))
    store.append(other := f"other{prefix}", NewEvent(new.type, new.data[:-1] + b',"extra":1}'))
    assert [each.key for each in codec.check(store.read(other)).unread] == ["extra"]
    commands.forget(person, prefix=prefix)

    stored, tombstone = store.read(f"{prefix}7")
    erased = [stored.data.decode()]
    assert ("PRIVATE" in erased[0], "4711" in erased[0]) == (False, False)
    assert erased[0].count("KEPT") == before[0].count(b"KEPT")
    assert [event.data for event in store.read(f"{prefix}8")] == before
    assert [codec.decode(tombstone).covers(1, path), plain.decode(tombstone).covers(1, "kept_note")] == [True, False]
    if age in ("converted", "unlisted"):
        store.append(f"{prefix}old", NewEvent("Old", f'{{"id":{json.dumps(id_of(7))},"who":{secret}}}'.encode()))
        if age == "unlisted":
            with pytest.raises(UndecodableEvent, match="stored value"):
                commands.forget(person, prefix=prefix)
        else:
            assert commands.forget(person, prefix=prefix)[f"{prefix}old"].matched == {"who": 1}


IDS = [7, 7, 8, "7", "8", "é7", 7.0, True, None, [7], [8, 7], str(UUID(int=7)), UUID(int=7).hex, {"a": 7}]


def draw_codec(random):
    """Return a codec whose types have their owner in all the ways that a class, `old` or `repair` allows."""
    owner = random.choice([int, str, UUID, Number, Name, Key, list[int], int | None, int | str])
    default = random.choice([(), (), (7,), (8,), ("7",), (None,)])
    fields = [("customer", owner, *default), ("name", str | None, None)]
    placed = msgspec.defstruct("Placed", fields, rename=random.choice([None, {"customer": "id"}]))
    shipped = msgspec.defstruct("Shipped", [("name", str | None, None)])

    def convert(data):
        return placed(data.get("who", data.get("customer")))

    personal = {each: {"name": "customer"} for each in (placed, shipped, "Converted", "Skipped")}
    repair = random.choice([{}, {placed: convert}, {shipped: convert}, {placed: lambda _: None}])
    old = {"Renamed": placed, "Converted": convert, "Skipped": None}
    return Codec(placed | shipped, tags={"customer": "customer"}, old=old, personal=personal, repair=repair)


def draw_event(random, name):
    """Return an event as any writer may have stored it: with escapes, spaces, other keys, tags, or erased."""
    keys = random.sample(["customer", "id", "who", "other"], random.randint(0, 2))
    values = {key: random.choice(IDS) for key in keys} | {"name": random.choice(["Ada", "Ada", 1])}
    data = json.dumps(values, ensure_ascii=random.random() < 0.5, indent=random.choice([None, 1]))
    data = data.replace(*random.choice([("", ""), ('"7"', r'"\u0037"'), ("customer", r"\u0063ustomer")]))
    tags = random.sample(["customer:7", "customer:8", "customer:é7"], random.randint(0, 1))
    event = Event("s", 1, name, data.encode(), 1, 1, 1, b"\1" * 16, join_tags(tags, EMPTY_MAP) if tags else None)
    erased = event._replace(data=b"", packed_id=ERASED_ID, packed_metadata=ERASED_METADATA)
    return random.choice([*[event] * 6, erased, event._replace(data=random.choice([b"[7]", b"not JSON"]))])


@pytest.mark.parametrize("seed", range(scaled(3)))
def test_the_search_yields_every_event_that_names_a_person(seed):
    random, named_count = Random(seed), 0
    for _ in range(60):
        codec = draw_codec(random)._coder.widened
        ownership = Ownership(codec, {f"customer:{random.choice([7, 7, 'é7', UUID(int=7)])}"})
        candidates = Candidates(codec, ownership)
        for name in sorted(ownership.types) * 10:
            events = [draw_event(random, name) for _ in range(random.randint(1, 2))]
            found = list(candidates.of_type(name, events))
            for event in events:
                with suppress(UndecodableEvent, InvalidArgument):
                    named_count += (is_named := ownership.names_person(event))
                    assert event in found or not is_named

    assert named_count > 100
