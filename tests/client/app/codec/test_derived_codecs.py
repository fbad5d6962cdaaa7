"""Joined and narrowed codecs, in every reader and writer."""

from dataclasses import dataclass, make_dataclass
from unittest.mock import Mock

import pytest
from pydantic import BaseModel

from rewind import EventsDeleted, InvalidArgument, Match, NewEvent
from rewind.app import (
    Codec,
    Commands,
    Effects,
    Erased,
    Memory,
    Projection,
    ProjectionFailed,
    Tombstone,
    UndecodableEvent,
)
from rewind.app.commands.model import Model


@dataclass
class Opened:
    customer: int
    name: str | None = None


@dataclass
class Issued:
    cents: int


class Used(BaseModel):
    customer: int
    calls: int = 1


class Closed(BaseModel):
    reason: str = ""


def from_euros(data) -> Issued:
    return Issued(100 * data["euros"])


def fix_cents(data) -> Issued:
    return Issued(int(data["cents"]))


PERSONAL = {"tags": {"customer": "customer"}, "personal": {Opened: {"name": "customer"}}}
ACCOUNT = Codec(
    Opened | Issued | Closed,
    names={Issued: "Issued2"},
    old={"Issued": Issued, "Billed": from_euros, "Retired": None},
    repair={"Issued2": fix_cents},
    **PERSONAL,
)
USAGE = Codec(Used, omit_unset=True)


def commands(store, codec):
    return Commands(store, codec, list, lambda state, value: [*state, value])


def projected(store, codec, **options):
    model = Memory(list)
    Projection(store, "p", codec, model, lambda values, value, _: values.append(value), **options).catch_up()
    with model() as values:
        return list(values)


def performed(store, codec):
    perform = Mock()
    Effects(store, "e", codec, perform, after=None).catch_up()
    return [call.args[0] for call in perform.call_args_list]


@pytest.mark.parametrize("joined", [ACCOUNT | USAGE, USAGE | ACCOUNT, ACCOUNT.only(Opened) | USAGE | ACCOUNT])
def test_a_joined_codec_writes_the_bytes_and_tags_of_its_sources(joined):
    values = {ACCOUNT: [Opened(7), Issued(1), Closed()], USAGE: [Used(customer=7)]}

    written = [(joined.encode(value), codec.encode(value)) for codec, own in values.items() for value in own]

    assert all((a.type, a.data, a.tags) == (b.type, b.data, b.tags) for a, b in written)
    assert [(event.data, event.tags) for event, _ in written[2:]] == [(b'{"reason":""}', ()), (b'{"customer":7}', ())]


@pytest.mark.parametrize("read", [projected, performed])
@pytest.mark.parametrize("codec", [ACCOUNT.only(Issued), (USAGE | ACCOUNT).only(Issued | Closed).only(Issued)])
def test_a_narrow_reader_gets_every_form_of_its_class_and_decodes_nothing_else(store, read, codec):
    stored = [("Issued", '{"cents":1}'), ("Opened", "no JSON"), ("Issued2", '{"cents":2}'), ("Retired", "")]
    stored += [("Billed", '{"euros":3}'), ("Issued2", '{"cents":"4"}')]
    store.append("account-1", [NewEvent(name, data.encode()) for name, data in stored])

    assert read(store, codec) == [Issued(1), Issued(2), Issued(300), Issued(4)]
    assert codec.check(store.read_all())


@pytest.mark.parametrize("read", [projected, performed])
def test_a_narrow_reader_stops_at_a_name_that_its_source_lacks(store, read):
    store.append("account-1", NewEvent("Issued3", b"{}"))

    with pytest.raises((UndecodableEvent, ProjectionFailed), match="event 1 of stream"):
        read(store, ACCOUNT.only(Issued))
    assert not ACCOUNT.only(Issued).check(store.read_all())


@pytest.mark.parametrize(
    ("other", "problem"),
    [
        (Codec(make_dataclass("Opened", [])), "different classes"),
        (Codec(Used, old={"Opened": None}), "different classes"),
        (Codec(Opened), "different `tags`"),
        (Codec(Opened, tags=PERSONAL["tags"]), "different `personal`"),
        (Codec(Closed, omit_unset=True), "different `omit_unset`"),
        (Codec(Issued, names={Issued: "Issued2"}), "different `repair`"),
        (Codec(Issued, names={Issued: "Other"}), "stores Issued as 'Issued2'"),
        (Used, "only with a codec"),
    ],
)
def test_two_meanings_are_refused_even_if_one_is_left_out(other, problem):
    for codec in ACCOUNT, ACCOUNT.only(Erased):
        with pytest.raises(InvalidArgument, match=problem):
            _ = codec | other


def test_equal_settings_and_another_stored_name_are_no_conflict():
    namesake = make_dataclass("Opened", [])

    joined = ACCOUNT | Codec(Opened, **PERSONAL) | Codec(namesake, names={namesake: "shops.Opened"})

    assert joined.types == (*ACCOUNT.types, "shops.Opened")


@pytest.mark.parametrize("classes", [(), (Used,), (Opened,), ("Issued",), ([Issued],)])
def test_only_takes_classes_of_the_union(classes):
    with pytest.raises(InvalidArgument, match="`only`"):
        ACCOUNT.only(Issued, Closed).only(*classes)


def test_a_command_never_decides_without_a_class_that_is_left_out(store):
    narrow, everything = commands(store, ACCOUNT.only(Issued)), Match(types=["Opened", "Issued", "Issued2", "Billed"])
    narrow.execute("account-1", lambda _: [Issued(1)])
    store.append("account-1", ACCOUNT.encode(Opened(7)))

    with pytest.raises(UndecodableEvent, match="add that class to `only`"):
        narrow.execute("account-1", lambda _: [Issued(2)])
    with pytest.raises(UndecodableEvent, match="add that class to `only`"):
        narrow.execute_query(Match(), "account-1", lambda _: [Issued(2)])
    with pytest.raises(InvalidArgument, match="no stored names"):
        narrow.execute_query(everything, "account-1", lambda _: [Issued(2)])
    with pytest.raises(InvalidArgument, match="but not 'Issued'"):
        narrow.execute_query(Match(types=["Issued2"]), "account-1", lambda _: [Issued(2)])
    assert commands(store, ACCOUNT.only(Issued, Opened)).load("account-1").state == [Issued(1), Opened(7)]


def test_a_query_of_a_joined_codec_is_refused_for_a_class_that_its_source_does_not_tag(store):
    with pytest.raises(InvalidArgument, match="does not give to type 'Used'"):
        commands(store, ACCOUNT | USAGE).execute_query(
            Match(types=["Used"], tags=["customer:7"]), "usage-7", lambda _: [Used(customer=7)]
        )


@pytest.mark.parametrize("codec", [ACCOUNT.only(Issued), USAGE | ACCOUNT, USAGE | ACCOUNT.only(Issued)])
def test_forget_erases_the_fields_of_all_classes_of_the_source(store, codec):
    store.append("account-7", [ACCOUNT.encode(Opened(7, "Ada")), USAGE.encode(Used(customer=7))])

    commands(store, codec).forget("customer:7")

    opened, _, tombstone = store.read("account-7")
    assert ACCOUNT.decode(opened) == Opened(7)
    assert [codec.decode(tombstone).covers(1, field) for field in ("name", "customer")] == [True, False]


def test_forget_refuses_an_owner_with_two_labels(store):
    lead = make_dataclass("Lead", [("customer", int), ("phone", str, "")])
    leads = Codec(lead, tags={"customer": "lead"}, personal={lead: {"phone": "customer"}})
    store.append("s", [ACCOUNT.encode(Opened(7, "Ada")), leads.encode(lead(7, "555"))])

    with pytest.raises(InvalidArgument, match="once with each"):
        commands(store, ACCOUNT | leads).forget("customer:7")
    commands(store, ACCOUNT).forget("customer:7")
    commands(store, leads).forget("lead:7")

    assert commands(store, ACCOUNT | leads).load("s").state == [Opened(7), lead(7)]


def test_erased_is_accepted_for_the_names_of_the_codec_that_has_it(store):
    usage = USAGE.only(Used, Erased)
    for stream, event in {"usage": usage.encode(Used(customer=7)), "account": ACCOUNT.encode(Issued(1))}.items():
        store.append(stream, event)
        store.erase(stream, [1])

    assert commands(store, ACCOUNT | usage).load("usage").state == [Erased("Used")]
    with pytest.raises(EventsDeleted, match="joined codec that has 'Issued2'"):
        commands(store, ACCOUNT | usage).load("account")
    assert commands(store, ACCOUNT.only(Issued, Erased) | usage).load("account").state == [Erased("Issued2")]
    with pytest.raises(EventsDeleted):
        commands(store, usage.only(Used)).load("usage")


@pytest.mark.parametrize("repair", [{}, {Opened: lambda _: None}])
def test_an_erased_event_of_a_class_that_is_left_out_is_skipped(store, repair):
    codec = Codec(Opened | Issued, repair=repair)
    store.append("s", [codec.encode(Opened(7)), codec.encode(Opened(8))])
    store.erase("s", [1])

    assert performed(store, codec.only(Issued)) == projected(store, codec.only(Issued)) == [Tombstone("$erased")]
    assert not store.group_status("e").parked


def test_a_worker_leaves_a_class_that_is_left_out_to_the_version_that_reads_it(store):
    store.append("s", ACCOUNT.encode(Opened(6)))
    assert performed(store, ACCOUNT.only(Issued)) == performed(store, ACCOUNT.only(Issued, Opened)) == []
    store.append("s", ACCOUNT.encode(Opened(7)))

    with pytest.raises(UndecodableEvent, match="keep its classes in `only`"):
        performed(store, ACCOUNT.only(Issued))

    assert performed(store, ACCOUNT.only(Issued, Opened)) == [Opened(7)]


def test_the_check_finds_an_annotation_that_makes_a_reader_skip_its_class(store):
    def convert(data) -> Opened:
        return Issued(data["cents"])

    store.append("s", NewEvent("Old", b'{"cents":1}'))

    report = Codec(Opened | Issued, old={"Old": convert}).only(Issued).check(store.read_all())

    assert (bool(report), "annotated result" in str(report)) == (False, True)


@dataclass
class Reissued(Issued):
    pass


@dataclass
class Draft:
    cents: int


@dataclass
class SignedDraft(Draft):
    pass


def reissue(data) -> Issued:
    return Reissued(data["cents"])


def sign(data) -> Draft:
    return SignedDraft(data["cents"])


def discard(_draft) -> Closed:
    return Closed()


def issue(draft) -> Issued:
    return Reissued(draft.cents)


@pytest.mark.parametrize("read", [projected, performed])
@pytest.mark.parametrize(
    "settings",
    [
        {"old": {"Old": reissue}},
        {"old": {"Old": sign, Draft: discard, SignedDraft: issue}},
        {"old": {"Old": SignedDraft, SignedDraft: issue}},
        {"old": {"Old": Opened}, "repair": {"Old": reissue}},
    ],
)
def test_a_narrow_reader_gets_the_subclass_that_a_function_gives_for_its_annotated_class(store, read, settings):
    store.append("s", NewEvent("Old", b'{"cents":1}'))

    assert read(store, Codec(Opened | Issued | Reissued | Closed, **settings).only(Reissued)) == [Reissued(1)]


def test_a_worker_leaves_the_subclass_that_a_function_gives_to_the_version_that_reads_it(store):
    codec = Codec(Issued | Reissued, old={"Old": reissue})
    assert performed(store, codec) == []
    store.append("s", NewEvent("Old", b'{"cents":1}'))

    with pytest.raises(UndecodableEvent, match="keep its classes in `only`"):
        performed(store, codec.only(Issued))

    assert performed(store, codec) == [Reissued(1)]


@pytest.mark.parametrize("owner", ["customer", "agent"])
def test_joining_a_codec_keeps_what_the_provenance_of_a_personal_event_is_derived_from(owner):
    call = make_dataclass("Call", [("customer", int), ("agent", int), ("note", str, "")])
    calls = Codec(call, tags={"customer": "customer", "agent": "agent"}, personal={call: {"note": "customer"}})
    hired = make_dataclass("Hired", [(owner, int), ("name", str, "")])
    staff = Codec(hired, tags={owner: "agent"}, personal={hired: {"name": owner}})

    models = [Model(codec, list, Mock(), False, ()) for codec in (calls, calls | staff, staff | calls)]

    assert [model.lasting_content(calls.encode(call(7, 1, "Ada"))) for model in models] == [b"customer:7"] * 3
