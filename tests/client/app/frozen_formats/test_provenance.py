"""An effect keeps its key if a timer or a reactor writes its event again, and only then.

A restore is imitated: a second cluster gets the events that would have survived, and an event that shifts the versions.
"""

from contextlib import ExitStack
from datetime import UTC, datetime, timedelta
from unittest.mock import Mock
from uuid import UUID

import msgpack
import pytest
from app_examples.domain import CODEC, Added, Rang, append, commands_on, ring

import rewind
from rewind import NewEvent
from rewind.app import Effects, Reactor, Timer, Timers, settle
from rewind.app.frozen_formats import provenance
from rewind_node.testing import MemoryCluster

AT = datetime(2999, 1, 1, tzinfo=UTC)
DAY = timedelta(days=1)


def ring_daily(_, timer):
    return [Rang(timer.name, timer.at), Rang(timer.name, timer.at), Timer.after(timer.name, DAY)]


def react(value, _):
    return {"bill": lambda _: [Added(1)]} if isinstance(value, Rang) else {}


def keys_of(store, handler=ring, now=AT):
    """Run a timer, a reactor and an effect, and return the keys of the events that the first two have written."""
    commands, perform = commands_on(store, partial=True), Mock()
    settle(
        Timers(commands, {"t": handler}, prefix="plan"),
        Reactor(commands, "r", CODEC, react, prefix="plan", after=None),
        Effects(store, "e", CODEC, perform, after=None),
        now=now,
    )
    return [key for _, event, key in (each.args for each in perform.call_args_list) if provenance.provenance_of(event)]


@pytest.fixture
def restore(url):
    def restore(events):
        admin = stack.enter_context(rewind.connect(stack.enter_context(MemoryCluster(partitions=1)).url))
        store = admin.with_context(admin.create_context(url.rpartition("/")[2]).name)
        for event in events:
            store.append(event.stream, NewEvent(event.type, event.data, event.id, event.metadata))
        for stream in "plan", "bill":
            append(store, stream, 0)
        return store

    with ExitStack() as stack:
        yield restore


def test_a_chain_of_timers_and_reactions_has_the_same_keys_after_a_restore(store, restore):
    commands_on(store).execute("plan", lambda _: [Timer("t", AT)])
    backup = list(store.read_all())

    first, again = keys_of(store, ring_daily, AT + DAY), keys_of(restore(backup), ring_daily, AT + DAY)

    assert sorted(first) == sorted(again)
    assert len(set(first)) == 8


def test_events_of_one_type_keep_their_keys_if_the_decision_has_gained_or_lost_others(store, restore):
    def paying(*numbers):
        return lambda *_: [Rang(str(number), datetime.now(UTC)) for number in numbers]

    def keys_by_name(store, handler):
        keys_of(store, handler)
        return {CODEC.decode(each).name: provenance.provenance_of(each) for each in store.read_all(types=["Rang"])}

    commands_on(store).execute("plan", lambda _: [Timer("t", AT)])
    backup = list(store.read_all())

    first, again = keys_by_name(store, paying(2, 3)), keys_by_name(restore(backup), paying(1, 2, 3))

    assert (again.pop("1") not in first.values(), again) == (True, first)


def test_an_event_whose_writer_has_copied_all_metadata_has_its_own_key(store):
    commands_on(store).execute("plan", lambda _: [Timer("t", AT)])
    keys_of(store)
    [rang] = store.read_all(types=["Rang"])

    store.append("plan", NewEvent(rang.type, rang.data, metadata=msgpack.unpackb(rang.packed_metadata)))

    assert len({provenance.identity_of(each) for each in store.read_all(types=["Rang"])}) == 2


def test_a_reaction_that_is_written_again_keeps_its_key(store):
    store.append("plan", CODEC.encode(Rang("t", AT)))
    first = keys_of(store)

    store.delete_stream("bill")
    store.reset_group("r", None)

    assert keys_of(store) == first != []


@pytest.mark.parametrize("command_id", [None, "used again"])
def test_a_timer_that_is_set_again_has_a_new_key(store, command_id):
    keys = []
    for at in (AT, AT + DAY) if command_id else (AT, AT):
        commands_on(store, partial=True).execute("plan", lambda _, at=at: [Timer("t", at)], id=command_id)
        keys += keys_of(store, now=at)
        store.delete_stream("plan")

    assert len(set(keys)) == 4


def test_a_timer_keeps_its_key_through_a_truncation(store, restore):
    commands_on(store).execute("plan", lambda _: [Timer("t", AT)])
    backup = list(store.read_all())

    store.truncate_stream("plan", commands_on(store).execute("plan", lambda _: [Timer.keep()]).first_version)

    assert sorted(keys_of(store)) == sorted(keys_of(restore(backup))) != []


def test_the_provenance_of_a_timers_event_never_changes_and_is_not_among_its_metadata(store):
    store.append("plan", NewEvent("$timers", b'{"t":"2999-01-01T00:00:00Z"}', UUID(int=1)))

    keys_of(store)

    [rang], [billed] = store.read_all(types=["Rang"]), store.read("bill")
    assert (rang.metadata, billed.metadata) == ({"causation_id": "plan:1"}, {"causation_id": "plan:3"})
    assert (provenance.provenance_of(rang), provenance.provenance_of(billed)) == (
        "66aef7ef71de59004e67e068",
        "b2ff93bc2bd3ffefd2a832c2",
    )
