"""A group member with a full window or unresponsive nodes, in simulated time: bounded memory, and warnings."""

import logging
import threading
from typing import Any

import pytest
from client_lab.groups import add, positions, sent_messages

from rewind.core.base.retrying import WARN_AFTER_US
from rewind.core.groups.claim import LEASE_TRUST_US
from rewind.core.groups.member import FULL_US
from rewind.errors import AccessDenied, Closed, InvalidArgument
from rewind_cluster.protocol.client_messages import CLIENT_CODEC, Code, Failed, Refused
from rewind_cluster.protocol.group_messages import (
    GROUP_WINDOW,
    WANTED_BYTES_MAX,
    AttendGroup,
    ClaimGroup,
    SettledIs,
    SettleGroup,
)
from rewind_cluster.protocol.ranges import ReadAll

SECOND_US = 1_000_000


@pytest.mark.slow
def test_what_is_in_hand_is_bounded_and_a_full_window_is_logged(
    one: Any, make_worker: Any, caplog: pytest.LogCaptureFixture
) -> None:
    add(one, *[f"s{number}" for number in range(GROUP_WINDOW + 50)])
    worker = make_worker(one)
    one.settle()

    taken = worker.take()
    one.advance(FULL_US + SECOND_US)
    complaints = caplog.text
    taken[7].ack()
    more = worker.take()

    assert len(taken) == GROUP_WINDOW
    assert "neither acknowledged, given back nor parked" in complaints
    assert positions(more) == [GROUP_WINDOW + 1]


def test_large_events_in_hand_are_bounded_by_their_bytes(one: Any, make_worker: Any) -> None:
    for number in range(12):
        add(one, f"s{number}", data=bytes(1_000_000))
    worker = make_worker(one)
    one.settle()

    assert len(worker.take()) == 5
    assert len(worker.work_for(SECOND_US)) == 0
    worker.taken[0].ack()
    assert len(worker.work_for(SECOND_US)) > 0


# ── persistent and permanent failures ─── ────────────────────────────────────────────────────────────────────────────


def test_an_unheard_coordinator_is_logged_and_what_is_held_is_kept(
    one: Any, make_worker: Any, caplog: pytest.LogCaptureFixture
) -> None:
    worker = make_worker(one)
    worker.work_for(SECOND_US)
    for node in one.cluster.nodes:
        node.answer = lambda message, _: [] if isinstance(message, AttendGroup) else None

    add(one, *"ab")
    worker.work_for(WARN_AFTER_US + 5 * SECOND_US)

    assert positions(worker.taken) == [1, 2]
    assert worker.holds == [1]
    assert "attending at partition 1 has failed for" in caplog.text


def test_a_claim_that_another_holds_for_long_is_logged(
    one: Any, make_worker: Any, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO)
    for node in one.cluster.nodes:
        node.answer = lambda message, _: (
            [Failed(message.request, Code.HELD, "held by worker-7:123", "", 0)]
            if isinstance(message, ClaimGroup)
            else None
        )
    worker = make_worker(one)

    worker.work_for(WARN_AFTER_US + 2 * SECOND_US)
    asked = len(sent_messages(one, ClaimGroup))
    for node in one.cluster.nodes:
        node.answer = None
    worker.work_for(SECOND_US)

    assert 25 < asked < 65
    assert "held by worker-7:123" in caplog.text
    assert worker.holds == [1]
    assert "claiming partition 1 works again" in caplog.text


def test_a_node_that_answers_nonsense_is_rejected_nor_asked_without_pause(one: Any, make_worker: Any) -> None:
    add(one, *"ab")
    nonsense = SettledIs(0, 9, 0, [], [])
    worker = make_worker(one)
    one.settle()
    for node in one.cluster.nodes:
        node.answer = lambda message, _: (
            [SettledIs(message.request, nonsense.partition, 0, [], [])] if isinstance(message, SettleGroup) else None
        )

    worker.take(1)[0].ack()
    one.advance(SECOND_US)
    asked = len(sent_messages(one, SettleGroup))
    worker.leave()
    one.advance(SECOND_US)
    asked_to_release = len(sent_messages(one, SettleGroup)) - asked
    for node in one.cluster.nodes:
        node.answer = None
    one.advance(SECOND_US)

    assert asked < 10
    assert asked_to_release < 10
    assert one.cluster.groups.group("mailer", 1).checkpoint == 1
    assert worker.deliveries.left


def test_a_parked_event_that_cannot_be_read_stops_nothing_else(one: Any, make_worker: Any) -> None:
    add(one, *"ab")
    worker = make_worker(one)
    one.settle()
    worker.take(1)[0].park("later")
    worker.work_for(100_000)
    for node in one.cluster.nodes:
        node.answer = lambda message, _: (
            [Failed(message.request, Code.BEYOND_HEAD, "not here", "", 0)] if isinstance(message, ReadAll) else None
        )

    one.cluster.groups.group("mailer", 1).parked[1].replaying = True
    add(one, "c")
    during = worker.work_for(3 * SECOND_US)
    asked = len(sent_messages(one, ReadAll))
    for node in one.cluster.nodes:
        node.answer = None
    after = worker.work_for(2 * SECOND_US)

    assert positions(during) == [3]
    assert asked < 10
    assert positions(after) == [1]


def test_a_filter_that_would_not_fit_into_a_message_is_not_reported(one: Any, make_worker: Any) -> None:
    worker = make_worker(one, types=[f"{number:0>250}" for number in range(WANTED_BYTES_MAX // 250 + 1)])

    worker.work_for(SECOND_US)

    assert worker.holds == [1]
    assert {each.wanted is None for each in sent_messages(one, AttendGroup)} == {True}


@pytest.mark.parametrize("kind", [AttendGroup, ClaimGroup, SettleGroup])
def test_an_answer_that_no_other_node_would_change_ends_the_membership(one: Any, make_worker: Any, kind: Any) -> None:
    for node in one.cluster.nodes:
        node.answer = lambda message, _: (
            [Failed(message.request, Code.INVALID, "not like this", "", 0)] if isinstance(message, kind) else None
        )
    worker = make_worker(one)

    worker.work_for(2 * SECOND_US)

    assert worker.deliveries.ended
    assert isinstance(worker.deliveries.error, InvalidArgument)
    assert worker.deliveries.left


def test_members_end_with_their_session(lab: Any, make_worker: Any) -> None:
    worker = make_worker(lab)
    worker.work_for(SECOND_US)

    lab.core.abandon()
    lab.settle()

    assert isinstance(worker.deliveries.error, Closed)
    assert worker.deliveries.left


def test_members_that_every_node_refuses_get_an_error(one: Any, make_worker: Any) -> None:
    worker = make_worker(one)
    worker.work_for(SECOND_US)

    for node in one.cluster.nodes:
        one.core.received(node.address, [CLIENT_CODEC.encode(Refused("access", "no"))], one.now_us)
    one.settle()

    assert isinstance(worker.deliveries.error, AccessDenied)


def test_a_claim_granted_after_the_member_left_is_released(one: Any, make_worker: Any) -> None:
    worker = make_worker(one)
    leader = one.cluster.leading(1)
    leader.answer = lambda message, _: [] if isinstance(message, ClaimGroup) else None
    one.advance(100_000)
    leader.answer = None

    worker.leave()
    one.drop(leader)  # what it was asked is asked again
    one.advance(2 * SECOND_US)

    assert worker.deliveries.left
    assert one.cluster.groups.group("mailer", 1).owner == b""


def test_a_verdict_that_was_taken_though_its_answer_was_lost_does_not_count_as_refused(
    one: Any, make_worker: Any
) -> None:
    def take_and_say_nothing(message: Any, _: Any) -> list[Any] | None:
        if not isinstance(message, SettleGroup):
            return None
        one.cluster.groups.handle(message, one.now_us)
        return []

    add(one, "a")
    worker = make_worker(one)
    one.settle()
    (delivery,) = worker.take()
    claim = delivery._held.claim
    for node in one.cluster.nodes:
        node.answer = take_and_say_nothing
    one.advance(LEASE_TRUST_US + SECOND_US)

    said_us = one.now_us
    delivery.ack()
    one.advance(10 * SECOND_US)
    (state,) = one.cluster.groups.by_place.values()
    taken = state.checkpoint
    state.epoch += 1  # another member's by now
    for node in one.cluster.nodes:
        node.answer = None
    one.advance(20 * SECOND_US)

    assert taken == 1
    assert claim.lost
    assert worker.deliveries.is_kept(claim, said_us) is True


def test_a_member_does_not_log_while_it_holds_the_lock_that_the_application_needs(
    one: Any, make_worker: Any, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    caplog.set_level("INFO", "rewind.client")
    worker = make_worker(one)
    lock = worker.deliveries.lock = threading.Lock()
    locked: list[bool] = []
    monkeypatch.setattr(caplog.handler, "emit", lambda _: locked.append(lock.locked()))

    one.advance(SECOND_US)

    assert worker.holds == [1]
    assert set(locked) == {False}
