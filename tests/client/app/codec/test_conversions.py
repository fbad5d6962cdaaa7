"""Functions in `old` that split an event, or return an older class."""

from dataclasses import dataclass
from unittest.mock import Mock
from uuid import uuid4

import pytest
from pydantic import BaseModel, model_validator

from rewind import InvalidArgument, Match, NewEvent
from rewind.app import (
    Codec,
    Commands,
    Effects,
    Erased,
    Memory,
    Projection,
    ProjectionFailed,
    Reactor,
    UndecodableEvent,
    sqlite,
)


@dataclass
class Registered:
    customer: int
    name: str | None = None


@dataclass
class PlanChosen:
    customer: int
    name: str


@dataclass
class SignedUp2:
    customer: int
    plan: str
    person: str | None = None


def to_second(data) -> SignedUp2:
    return SignedUp2(data["customer"], data["plan"], data.get("person"))


def split(old: SignedUp2) -> tuple[Registered, PlanChosen]:
    return Registered(old.customer, old.person), PlanChosen(old.customer, old.plan)


UNION = Registered | PlanChosen
CHAIN = {"SignedUp": to_second, "SignedUp2": SignedUp2, SignedUp2: split}
CODEC = Codec(UNION, old=CHAIN)
DATA = b'{"customer":7,"plan":"starter","person":"Ada"}'
PARTS = [Registered(7, "Ada"), PlanChosen(7, "starter")]


def commands(store, codec=CODEC):
    return Commands(store, codec, list, lambda state, value: [*state, value])


def keys_of(store, codec):
    """Return each object that the effect worker gets from the start, with its key."""
    perform = Mock()
    worker = Effects(store, "e", codec, perform, after=None)
    worker.catch_up()
    store.reset_group("e", None)
    return [(call.args[0], call.args[2]) for call in perform.call_args_list]


@pytest.mark.parametrize("name", ["SignedUp", "SignedUp2"])
def test_evolve_and_a_projection_get_each_part_and_versions_count_stored_events(store, name):
    store.append("s", [NewEvent(name, DATA)] * 2)
    model, committed = Memory(list), []

    outcome = commands(store).execute("s", lambda _: [Registered(8)], expected=2)
    Projection(
        store, "p", CODEC, model, lambda rows, *row: rows.append(row), batch=1, after_commit=committed.extend
    ).catch_up()

    assert (outcome.state, outcome.version) == ([*PARTS, *PARTS, Registered(8)], 3)
    assert commands(store).load("s", version=1).state == PARTS
    with model() as rows:
        assert [(value, event.version) for value, event in rows] == [*zip(outcome.state, [1, 1, 2, 2, 3], strict=True)]
    assert [event.version for event in committed] == [1, 2, 3]


def test_a_projection_applies_all_parts_or_none(store, tmp_path):
    store.append("s", NewEvent("SignedUp", DATA))
    database, failing = sqlite(tmp_path / "model.db"), {PlanChosen}

    def apply(tx, value, _):
        tx.execute("INSERT INTO names VALUES (?)", [value.name])
        if type(value) in failing:
            raise ValueError

    view = Projection(store, "p", CODEC, database, apply)
    view.rebuild(lambda tx: tx.execute("CREATE TABLE names (name)"))
    with pytest.raises(ProjectionFailed):
        view.catch_up()
    failing.clear()
    view.catch_up()

    with database() as tx:
        assert [name for (name,) in tx.execute("SELECT name FROM names")] == ["Ada", "starter"]


def test_a_validator_that_gives_another_class_is_an_error_and_no_skip(store):
    class Odd(BaseModel):
        @model_validator(mode="wrap")
        @classmethod
        def replace(cls, _data, _handler):
            return PARTS[0]

    store.append("s", NewEvent("Odd", b"{}"))

    with pytest.raises(UndecodableEvent, match="not in the codec's union"):
        commands(store, Codec(Odd)).load("s")


def test_decode_names_decode_all_for_a_split_event_and_quotes_no_data(store):
    store.append("s", NewEvent("SignedUp", DATA))
    [event] = store.read("s")

    with pytest.raises(UndecodableEvent, match="use `decode_all`") as raised:
        CODEC.decode(event)

    assert "Ada" not in repr(raised.value)
    assert (CODEC.decode_all(event), CODEC.only(PlanChosen).decode(event)) == (tuple(PARTS), PARTS[1])


def test_an_empty_list_skips_the_event_and_keeps_its_version(store):
    codec, committed = Codec(UNION, old={"SignedUp": lambda _: []}), []
    store.append("s", NewEvent("SignedUp", DATA))

    outcome = commands(store, codec).execute("s", lambda _: [Registered(8)])
    Projection(store, "p", codec, Memory(list), lambda *_: None, after_commit=committed.extend).catch_up()

    assert (outcome.state, outcome.version, [event.version for event in committed]) == ([Registered(8)], 2, [2])


def test_a_part_keeps_its_key_if_the_codec_is_narrowed_or_another_part_is_split(store):
    store.append("s", NewEvent("SignedUp", DATA))
    further = Codec(UNION, old={"SignedUp": lambda data: [to_second(data), PARTS[1]], SignedUp2: split})

    [narrow] = keys_of(store, CODEC.only(PlanChosen))
    [unsplit] = keys_of(store, Codec(UNION, old={"SignedUp": lambda _: PARTS[0]}))
    two, three = keys_of(store, CODEC), keys_of(store, further)

    assert two == [unsplit, narrow] == [three[0], three[2]]
    assert len({key for _, key in three}) == 3


def test_a_reactor_executes_one_command_for_each_part_once(store):
    store.append("source", NewEvent("SignedUp", DATA))
    reactor = Reactor(
        commands(store), "r", CODEC, lambda value, _: {"target": lambda _: [value]}, after=None, prefix="source"
    )

    reactor.catch_up()
    store.reset_group("r", None)
    reactor.catch_up()

    assert commands(store).load("target").state == PARTS


def test_effects_of_the_reactions_to_two_parts_have_different_keys(store):
    store.append("source", NewEvent("SignedUp", DATA))
    react = Mock(return_value={"target": lambda _: [Registered(8)]})
    Reactor(commands(store), "r", CODEC, react, after=None, prefix="source").catch_up()

    assert len({key for _, key in keys_of(store, CODEC)}) == 4


def test_a_worker_leaves_a_split_event_to_the_version_that_reads_more_of_its_parts(store):
    keys_of(store, CODEC)
    store.append("s", NewEvent("SignedUp", DATA))

    with pytest.raises(UndecodableEvent, match="another version"):
        keys_of(store, CODEC.only(Registered))

    assert [value for value, _ in keys_of(store, CODEC)] == PARTS


def test_a_command_decides_with_all_parts_or_not_at_all(store):
    store.append("s", NewEvent("SignedUp", DATA))

    with pytest.raises(UndecodableEvent, match="left out"):
        commands(store, CODEC.only(Registered)).load("s")
    with pytest.raises(InvalidArgument, match="but not 'SignedUp'"):
        commands(store).execute_query(Match(types=["PlanChosen"]), "s", lambda _: [])


def test_an_erased_event_is_not_split(store):
    store.append("s", NewEvent("SignedUp", DATA))
    store.erase("s", [1])

    [erased] = commands(store, Codec(UNION | Erased, old=CHAIN)).load("s").state

    assert (erased, erased.current_type) == (Erased("SignedUp"), "SignedUp")


def personal_codec(old, listed):
    personal = {Registered: {"name": "customer"}, "SignedUp": listed}
    return Codec(UNION, old=old, tags={"customer": "customer"}, personal=personal)


@pytest.mark.parametrize(
    "old",
    [
        {"SignedUp": to_second, SignedUp2: split},
        {"SignedUp": SignedUp2, SignedUp2: split},
        {"SignedUp": lambda data: [*split(to_second(data))]},
    ],
)
def test_forget_erases_a_split_event_and_its_tombstone_covers_the_field(store, old):
    codec = personal_codec(old, {"person": "customer"})
    store.append("s", [NewEvent("SignedUp", DATA), NewEvent("SignedUp", DATA.replace(b"7", b"8"))])

    commands(store, codec).forget("customer:7")

    state = commands(store, codec).load("s").state
    assert state == [Registered(7), PARTS[1], Registered(8, "Ada"), PlanChosen(8, "starter")]
    tombstone = codec.decode([*store.read("s")][-1])
    assert (tombstone.covers(1, "name"), tombstone.covers(2, "name")) == (True, False)


def test_a_tombstone_spares_another_owners_field_that_a_second_class_nests_differently(store):
    @dataclass
    class Name:
        text: str = ""

    @dataclass
    class Gifted:
        customer: int
        friend: int
        name: Name
        friend_name: str = ""

    @dataclass
    class Shipped:
        customer: int
        name: dict[str, Name]

    codec = Codec(
        Gifted | Shipped,
        old={"Given": lambda data: Gifted(7, 8, Name(data.get("who", "")), data.get("whom", ""))},
        tags={"customer": "customer", "friend": "customer"},
        personal={
            Gifted: {"name.text": "customer", "friend_name": "friend"},
            Shipped: {"name.home.text": "customer"},
            "Given": {"who": "customer", "whom": "friend"},
        },
    )
    store.append("s", NewEvent("Given", b'{"customer": 7, "friend": 8, "who": "Ada", "whom": "Bob"}'))

    commands(store, codec).forget("customer:8")

    tombstone = codec.decode([*store.read("s")][-1])
    assert (tombstone.covers(1, "friend_name"), tombstone.covers(1, "name.text")) == (True, False)


def test_forget_erases_the_tag_that_repeats_a_field_of_one_part(store):
    @dataclass
    class Billed:
        customer: int

    codec = Codec(
        Registered | Billed,
        old={"SignedUp": lambda data: [Billed(data["customer"]), Registered(data["customer"], data.get("person"))]},
        tags={"customer": "customer", "name": "name"},
        personal={Registered: {"name": "customer"}, "SignedUp": {"person": "customer"}},
    )
    store.append("s", NewEvent("SignedUp", DATA, tags=["customer:7", "name:Ada"]))

    commands(store, codec).forget("customer:7")

    assert next(store.read("s")).tags == ("customer:7",)


@pytest.mark.parametrize(
    ("convert", "listed", "problem"),
    [
        (lambda data: split(to_second(data))[::-1], {}, "would still be read"),
        (lambda data: [PARTS[1], Registered(8, data.get("person"))], {"person": "customer"}, "another person"),
        (lambda data: [PARTS[1], Registered(7, data["person"])], {"person": "customer"}, "could not be read"),
    ],
)
def test_forget_refuses_a_split_event_before_it_writes(store, convert, listed, problem):
    store.append("s", NewEvent("SignedUp", DATA))

    with pytest.raises((UndecodableEvent, InvalidArgument), match=problem):
        commands(store, personal_codec({"SignedUp": convert}, listed)).forget("customer:7")

    assert [event.data for event in store.read("s")] == [DATA]


def test_the_personal_keys_of_an_older_class_must_be_listed():
    with pytest.raises(InvalidArgument, match="list its personal ones"):
        personal_codec(CHAIN, {"person": "customer"})


def test_the_check_looks_at_all_parts(store):
    store.append("s", NewEvent("SignedUp", DATA[:-1] + b',"coupon":1}'))
    varying = Codec(UNION, old={"SignedUp": lambda _: [PARTS[0], PlanChosen(7, str(uuid4()))]})

    assert [each.key for each in CODEC.check(store.read_all()).unread] == ["coupon"]
    assert [each.key for each in varying.check(store.read_all()).failures] == ["name"]


def test_a_cycle_is_refused_by_its_annotations_or_else_at_the_first_event(store):
    def again(old) -> list[Registered | SignedUp2]:
        return [old]

    store.append("s", NewEvent("SignedUp", DATA))

    with pytest.raises(InvalidArgument, match="cycle, from SignedUp2 to SignedUp2"):
        Codec(UNION, old={SignedUp2: again})
    with pytest.raises(UndecodableEvent, match="cycle, from SignedUp2 to SignedUp2"):
        commands(store, Codec(UNION, old={"SignedUp": to_second, SignedUp2: lambda old: old})).load("s")


@pytest.mark.parametrize("result", [None, [PARTS[0], None], [PARTS[0], "text"], SignedUp2(7, "")])
def test_no_part_is_given_if_one_is_not_in_the_union(store, result):
    store.append("s", NewEvent("SignedUp", DATA))

    with pytest.raises(UndecodableEvent, match="not in the codec's union"):
        commands(store, Codec(UNION, old={"SignedUp": lambda _: result})).load("s")


@pytest.mark.parametrize(
    "old", [{Registered: split}, {int: split}, {SignedUp2: None}, {SignedUp2: Registered}, {"SignedUp": SignedUp2}]
)
def test_an_older_class_needs_a_function_and_is_not_in_the_union(old):
    with pytest.raises(InvalidArgument):
        Codec(UNION, old=old)
