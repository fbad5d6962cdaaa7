"""Stored events that do not fit a codec: `repair` gets past them, and `check` finds them beforehand."""

import logging
from dataclasses import dataclass, field
from typing import Any, Literal
from uuid import UUID, uuid4

import msgspec
import pytest
from pydantic import AliasChoices, BaseModel, Field, field_validator, model_validator

import rewind
from rewind import InvalidArgument, NewEvent
from rewind.app import Codec, Commands, Memory, Projection, Reactor, UndecodableEvent, settle
from rewind.app.codec import checking


@dataclass
class Paid:
    cents: int


def fix(data) -> Paid | None:
    return None if isinstance(data, bytes) else Paid(round(float(data["cents"])))


def event(name, data, version=1):
    packed = data if isinstance(data, bytes) else msgspec.json.encode(data)
    return rewind.Event("a", version, name, packed, 0, 0, 0, uuid4().bytes, None)


def unread(codec, *datas, name=None, ignore=()):
    report = codec.check([event(name or codec.types[0], data) for data in datas], ignore=ignore)
    assert not report.failures
    return {each.key: each.count for each in report.unread}


def test_commands_projections_and_reactors_get_past_bad_events(store, caplog):
    caplog.set_level(logging.INFO, "rewind.app")
    codec, seen, committed = Codec(Paid, repair={Paid: fix}), Memory(list), []
    store.append("a", [NewEvent("Paid", data) for data in (b'{"cents":9.5}', b"\xff", b'{"cents":"20"}', b"")])
    commands = Commands(store, codec, int, lambda total, paid: total + paid.cents)

    def show(model, value, _):
        model.append(value.cents)

    assert commands.execute("a", lambda _: [Paid(1)]).state == 31
    settle(
        Projection(store, "p", codec, seen, show, prefix="a", after_commit=committed.extend),
        Reactor(commands, "r", codec, lambda value, _: {"b": lambda _: [value]}, prefix="a", after=None),
    )

    with seen() as model:
        assert (model, [each.version for each in committed], commands.load("b").state) == ([10, 20, 1], [1, 3, 5], 31)
    assert caplog.text.count("needs `repair`") == 1


def test_a_repair_applies_to_the_names_of_its_class_and_never_to_a_new_event():
    old = {"Payed": Paid, "Euros": lambda data: Paid(data["euros"]), "Unfixed": lambda data: Paid(data["euros"])}
    codec = Codec(Paid, old=old, repair={Paid: fix, "Euros": lambda _: None})

    assert [codec.decode(event(name, {"cents": 1.2})) for name in ("Payed", "Euros")] == [Paid(1), None]
    with pytest.raises(UndecodableEvent, match="a function in `repair`"):
        codec.decode(event("Unfixed", {}))
    with pytest.raises(InvalidArgument, match="cannot be read back"):
        codec.encode(Paid(9.5))


@pytest.mark.parametrize(("function", "text"), [(fix, "has raised ValueError"), (dict, "converted to dict")])
def test_a_failing_repair_quotes_no_data(function, text):
    with pytest.raises(UndecodableEvent, match=text) as raised:
        Codec(Paid, repair={Paid: function}).decode(event("Paid", {"cents": "Ada"}))

    assert ("Ada" in str(raised.value), raised.value.__context__) == (False, None)


def test_wrong_arguments_are_refused():
    async def later(_):
        pass

    for repair in (fix, {Paid: None}, {"Payed": fix}, {"Viewed": fix}, {Paid: later}):
        with pytest.raises(InvalidArgument, match="`repair`"):
            Codec(Paid, old={"Viewed": None}, repair=repair)
    for events, ignore in ((None, ()), ([NewEvent("Paid", b"{}")], ()), ([], "Paid.x")):
        with pytest.raises(InvalidArgument, match="check"):
            Codec(Paid).check(events, ignore=ignore)


def test_a_report_has_counts_and_first_places_and_no_data(store):
    datas = [b'{"cents":1}', b'{"cents":"Ada"}', b'{"cents":"Ada"}', b'{"cents":2,"by":"Ada"}', b'{"cents":1.5}']
    store.append("a", [*(NewEvent("Paid", data) for data in datas), NewEvent("New", b"Ada"), NewEvent("Gone", b"")])
    store.erase("a", [1])
    codec = Codec(Paid, old={"Gone": None}, repair={Paid: fix})

    report = codec.check(store.read_all())

    found = [[(each.type, each.count, each.version) for each in kind] for kind in (report.failures, report.unread)]
    assert (report.count, found) == (8, [[("New", 1, 6), ("Paid", 2, 2)], [("Paid", 1, 4)]])
    assert "event 5 of stream 'a', of type 'Paid', is converted" in str(report)
    assert "Ada" not in f"{report} {report!r}"
    assert not codec.check(store.read("a", after=3, limit=2))
    assert codec.check(store.read("a", after=3, limit=2), ignore=["Paid.by"])


def test_unread_keys_are_found_within_lists_and_dictionaries_whose_keys_are_hidden():
    @dataclass
    class Line:
        sku: str = ""

    @dataclass
    class Placed:
        lines: list[Line]
        by_mail: dict[str, Line]
        free: Any
        number: UUID = field(default_factory=uuid4)

    data = {"lines": [{"sku": ""}, {"size": None}], "by_mail": {"ada@x": {"size": 1}}, "free": {"a": {}}, "id": 1}

    assert unread(Codec(Placed), data, data, ignore=["Placed.number"]) == {
        "lines.size": 2,
        "by_mail.*.size": 2,
        "id": 2,
    }


def test_keys_that_aliases_validators_and_functions_read_are_not_reported(caplog):
    class Joined(BaseModel):
        mail: str = Field("", validation_alias=AliasChoices("mail", "email"))
        name: str = ""
        lower = field_validator("mail")(lambda text: text.replace("other", ""))

        @model_validator(mode="before")
        @classmethod
        def rename(cls, data):
            return {"name": data.get("fullName", "")} | data

    class Open(BaseModel, extra="allow"):
        pass

    converting = Codec(Paid, old={"Old": lambda data: Paid(data["sums"]["net"])})

    assert unread(Codec(Joined), {"email": "", "fullName": "", "nick": ""}) == {"nick": 1}
    assert unread(Codec(Open), {"any": 1}) == {}
    assert unread(converting, {"sums": {"net": 1, "ada@x": 2}, "tax": 0}, name="Old") == {"tax": 1}
    assert caplog.text == ""


@pytest.mark.parametrize("library", ["msgspec", "pydantic"])
def test_a_key_that_only_another_member_of_a_union_reads_is_reported(library):
    if library == "msgspec":
        card, bank = msgspec.defstruct("a", [("number", int)], tag=True), msgspec.defstruct("b", [], tag=True)
        cls = msgspec.defstruct("Chosen", [("way", card | bank)])
    else:
        card = type("Card", (BaseModel,), {"__annotations__": {"type": Literal["a"], "number": int}})
        bank = type("Bank", (BaseModel,), {"__annotations__": {"type": Literal["b"]}})
        cls = type("Chosen", (BaseModel,), {"__annotations__": {"way": card | bank}})

    assert unread(Codec(cls), *({"way": {"type": tag, "number": 1}} for tag in "abb")) == {"way.number": 2}


def test_a_report_is_limited_and_says_so(monkeypatch):
    monkeypatch.setattr(checking, "FINDINGS_MAX", 2)

    report = Codec(Paid).check([event(f"Type{n}", {}, n) for n in range(1, 6)])

    assert len(report.failures) == 3
    assert "event 3 of stream 'a' and 2 more, of type 'Type3', is the first that is not listed" in str(report)


@dataclass
class Invoiced:
    net: int
    total: int = 0
    key: UUID = field(default_factory=uuid4)

    def __post_init__(self):
        self.total = self.net * 121 // 100


def test_a_check_fails_for_each_event_that_is_read_with_other_values_even_after_a_warning(caplog):
    codec, key = Codec(Invoiced, old={"Billed": lambda data: Invoiced(data["net"])}), str(uuid4())
    right, changed, varying = {"net": 100, "total": 121, "key": key}, {"net": 100, "total": 119, "key": key}, {"net": 0}
    events = [event("Invoiced", data) for data in (right, changed, changed, varying, varying)]
    events.append(event("Billed", {"net": 1}))
    assert codec.decode(events[1]).total == 121
    assert "another value" in caplog.text

    report = codec.check(events)

    found = {f"{each.type}.{each.key}": each.count for each in report.failures}
    assert (bool(report), found) == (False, {"Invoiced.total": 2, "Invoiced.key": 2, "Billed.key": 1})
    assert "ignore=['Invoiced.total']" in str(report)
    assert codec.check(events, ignore=found)


def test_a_check_fails_for_a_renamed_field():
    @dataclass
    class Placed:
        rebate: int = 0

    assert not Codec(Placed).check([event("Placed", {"discount": 300})])
