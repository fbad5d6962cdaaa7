"""A context's rate, with the real client on simulated time."""

import pytest
from node_cores.shared_world import SharedWorld
from simulator.faults.changes import hand_over

from rewind import Overloaded, Unavailable
from rewind.core.appends.writers import BatchCoalescer
from rewind_node.core.handlers import held_appends


@pytest.fixture
def world():
    return SharedWorld()


def test_appends_pass_at_the_rate_and_in_order(world):
    world.limit(rate="200kB")

    appends = [world.write(size=99_000) for _ in range(9)]

    assert world.seconds_for(*appends) == pytest.approx(3, abs=0.1)  # Two are the burst, and one makes the debt.
    assert [each.result.version for each in appends] == list(range(2, 11))


def test_an_append_is_refused_after_half_of_its_time_and_is_neither_charged_nor_counted_as_overload(world):
    world.run_into_debt(60)
    paid_us = world.state.limiter.paid_us(world.team.origin.context)

    append = world.write(timeout=2)

    assert 1 <= world.seconds_for(append) <= 1.7
    assert (type(append.error), append.error.context, append.error.limit) == (Overloaded, "team", "rate")
    assert "'team' is over its rate limit of 10 kB a second" in str(append.error)
    assert world.state.limiter.paid_us(world.team.origin.context) == paid_us
    assert not world.state.metrics.refusals["overloaded"]


@pytest.mark.parametrize("timeout", [3, 0.1, 0.6])
def test_a_flood_never_leaves_an_outcome_unknown(world, timeout):
    world.limit(rate="20kB")
    appends = []
    for _ in range(40):
        appends += [world.write(timeout=timeout) for _ in range(8)]
        world.wait(100_000)

    world.finish(*appends)

    versions = [each.result.version for each in appends if each.result]
    assert versions == list(range(2, 2 + len(versions)))
    assert 60 < len(versions) < 250
    assert {type(each.error) for each in appends if each.error} - {Unavailable} == {Overloaded}


def test_a_patient_append_outlasts_the_refusal_of_a_hasty_one_in_its_batch(world):
    world.run_into_debt(2)

    hasty, patient = world.write(timeout=1), world.write()

    assert world.result(patient).version == 3
    assert type(hasty.error) is Overloaded


def test_a_context_in_debt_deletes_and_sets_marks_at_once(world):
    world.run_into_debt(60)

    calls = world.mark(1), world.delete()

    assert world.seconds_for(*calls) < 0.1
    assert not any(each.error for each in calls)


def test_a_deletion_waits_only_until_the_append_before_it_is_refused(world):
    world.run_into_debt(60)

    append, deletion = world.write(timeout=2), world.delete()

    assert 1 <= world.seconds_for(deletion) < 2
    assert (type(append.error), deletion.result.version) == (Overloaded, 3)


def test_an_attempt_in_doubt_gets_its_answer_in_spite_of_the_debt_that_it_has_caused(world):
    world.limit(rate="1kB")
    append = world.write(size=100_000)
    world.until(lambda: world.state.limiter.paid_us(world.team.origin.context), poll_us=100)

    for writer in world.clients[0].core._writers:
        writer.lose_target()
    world.clients[0].core._writers.leader_changed(1)
    resent = world.state.metrics.append_requests
    world.clients[0].wake()
    world.until(lambda: world.state.metrics.append_requests > resent)

    assert not world.held.queues
    assert world.result(append).version == 2


def test_held_appends_move_to_the_next_leader_at_once_and_are_written_once(world):
    world.run_into_debt(60)
    appends, held = [world.write(), world.write()], world.held
    world.until(lambda: held.queues)

    hand_over(world, world.leads(1), world.state.replicas[1])

    assert world.seconds_for(*appends) < 0.5
    assert [each.result.version for each in appends] == [3, 4]
    assert not held.queues


@pytest.mark.parametrize("rate", ["none", "11kB"])
def test_a_new_rate_clears_the_debt(world, rate):
    world.run_into_debt(60)
    append = world.write()
    world.until(lambda: world.held.queues)

    world.limit(rate=rate)

    assert append.result.version == 3


def test_the_context_that_holds_most_is_refused_when_the_memory_is_used_up(world, monkeypatch):
    monkeypatch.setattr(held_appends, "HELD_BYTES_MAX", 100_000)
    world.limit("default", rate="10kB")
    world.run_into_debt(60)
    world.result(world.write(size=20_000, calls=world.other))
    world.write(size=80_000)
    world.until(lambda: world.held.queues)

    world.result(world.write(size=20_000, calls=world.other))

    counters = world.state.metrics.contexts
    assert counters[world.team.origin.context].refusals["rate"]
    assert not counters[world.other.origin.context].refusals
    assert not world.leads(1).node.client_protocol.appends.deferred.queues


def test_held_appends_end_with_their_connection(world):
    world.run_into_debt(60)
    world.write()
    world.until(lambda: world.held.queues)

    protocol = world.leads(1).node.client_protocol
    protocol.disconnected(next(iter(protocol)).route)

    assert (world.held.queues, world.held._size) == ({}, 0)


def test_held_appends_make_no_other_context_wait_for_a_round_of_batches(world, monkeypatch):
    third = world.create("third")
    world.result(world.write(calls=third))
    world.run_into_debt(60)
    monkeypatch.setattr(BatchCoalescer, "join", lambda *_: pytest.fail("an append has joined a round"))

    for _ in range(100):
        world.write()

    assert world.result(world.write(calls=world.other)).version == 2
