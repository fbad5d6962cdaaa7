"""The causes that timers, reactors and effects store, with the stamps that make them certain."""

from datetime import UTC, datetime

import msgpack
import pytest
from app_examples.domain import CODEC, Added, Rang, add, commands_on, evolve, ring

from rewind import NewEvent
from rewind.app import Codec, Commands, Effects, Reactor, Timer, Timers, settle

AT = datetime(2999, 1, 1, tzinfo=UTC)


def causes(store, stream):
    """Return the type, the cause and the cause stamp of each event of a stream."""
    stored = [(each.type, msgpack.unpackb(each.packed_metadata or b"\x80")) for each in store.read(stream, after=None)]
    return [(name, metadata.get("causation_id"), metadata.get("$cause")) for name, metadata in stored]


def stamp_of(store, stream):
    return f"{store._calls.origin.context}:{next(store.read(stream)).timestamp}"


def test_the_cause_of_a_timer_has_the_cause_of_the_reaction_that_has_set_it(store):
    commands = commands_on(store)
    commands.execute("order", add(1))

    def react(*_):
        return {"stock": lambda _: [Added(2), Timer("t", AT)]}

    settle(
        Reactor(commands, "r", CODEC, react, prefix="order", after=None),
        Timers(commands, {"t": ring}, prefix="stock"),
        now=AT,
    )

    reaction, timer = ("order:1", stamp_of(store, "order")), ("stock:1", "timer")
    assert causes(store, "stock") == [
        ("$timers", None, f"{reaction[1]} order:1"),  # Who waits for the reaction's answer must not get this event.
        ("Added", *reaction),
        ("$timers", None, "timer stock:1"),
        ("Rang", *timer),
    ]


def test_a_timer_that_is_listed_again_keeps_its_cause_although_causes_are_declared_personal(store):
    codec = Codec(Added | Rang, tags={"n": "number"}, personal={Added: {"$metadata.causation_id": "n"}})
    for decision in [Timer("t", AT)], [Timer.keep()]:
        Commands(store, codec, list, evolve).execute("s", lambda _, decision=decision: decision)
    store.truncate_stream("s", 2, force=True)

    settle(Timers(Commands(store, codec, list, evolve, partial=True), {"t": ring}, prefix="s"), now=AT)

    assert causes(store, "s")[-1] == ("Rang", "s:1", "timer")


def test_an_effect_stamps_the_context_of_its_cause_unless_its_command_names_another_cause(store):
    billing = store.with_context(store.create_context("billing").name)
    commands_on(store).execute("order", add(1))

    def perform(*_):
        for own in None, {"causation_id": "order:1"}, {"causation_id": "other:1"}:
            commands_on(billing).execute("order", add(2), metadata=own)

    settle(Effects(store, "e", CODEC, perform, after=None))

    stamped = "Added", "order:1", stamp_of(store, "order")
    assert causes(billing, "order") == [stamped, stamped, ("Added", "other:1", None)]
    assert next(billing.read("order")).metadata == {"causation_id": "order:1"}


@pytest.mark.parametrize("loss", ["truncated", "erased"])
def test_a_timer_has_no_stamp_if_the_event_that_has_set_it_may_be_gone(store, loss):
    for name in "t:old", "t:later":
        commands_on(store).execute("s", lambda _, name=name: [Timer(name, AT.replace(year=2990 + len(name)))])
    store.erase("s", [1]) if loss == "erased" else store.truncate_stream("s", 2, force=True)
    commands_on(store, partial=True).execute("s", lambda _: [Timer("t:new", AT)])

    settle(Timers(commands_on(store, partial=True), {"t": ring}, prefix="s"), now=AT)

    rung = [each[1:] for each in causes(store, "s") if each[0] == "Rang"]
    assert rung == [("s:2", None), ("s:2", None), ("s:4", "timer")]


def test_a_timer_has_no_stamp_if_an_import_may_have_renumbered_its_cause(store):
    for decision in [Added(1)], [Timer("t", AT)], [Timer.keep()]:
        commands_on(store).execute("s", lambda _, decision=decision: decision)
    kept, copy = next(store.read("s", reverse=True)), store.with_context(store.create_context("copy").name)
    copy.append("s", NewEvent(kept.type, kept.data, metadata=kept.metadata | {"time": "2026-01-01T00:00:00Z"}))
    commands_on(copy).execute("s", lambda _: [Timer("other", AT.replace(year=3000))])  # This is now version 2.

    settle(Timers(commands_on(copy), {"t": ring}, prefix="s"), now=AT)

    assert causes(copy, "s")[-1] == ("Rang", "s:2", None)
