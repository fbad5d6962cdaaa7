"""Threads are woken one by another, and none depends on one that does not pass it on."""

from concurrent.futures import Future
from threading import Lock

import pytest

from rewind.core.base.requests import Call
from rewind.engine.pending_calls import PendingCalls
from rewind.engine.relay import RELAY_US, Relay


@pytest.fixture
def relay():
    return Relay()


def waiting(relay, count):
    locks = [Lock() for _ in range(count)]
    for lock in locks:
        lock.acquire()
        relay.add(lock)
    return locks


def woken(locks):
    return [not lock.locked() for lock in locks]


def test_the_engine_wakes_the_first_and_each_the_next(relay):
    locks = waiting(relay, 3)

    assert relay.advance(0)
    assert woken(locks) == [True, False, False]
    assert relay.wake_next()
    assert woken(locks) == [True, True, False]
    assert [relay.wake_next(), relay.wake_next(), relay.advance(1)] == [True, False, False]


def test_all_are_woken_where_one_has_given_up_waiting_though_more_keep_coming(relay):
    locks = waiting(relay, 2)
    relay.advance(0)
    locks += waiting(relay, 1)
    assert relay.advance(RELAY_US - 1)
    assert woken(locks) == [True, False, False]

    assert not relay.advance(RELAY_US)

    assert all(woken(locks))


def test_no_thread_waits_for_the_callback_of_a_later_call():
    callers, asked, submitted, seen = PendingCalls(), Call(1), Call(1), []
    asked.done_lock, submitted.future = Lock(), Future()
    asked.done_lock.acquire()
    submitted.future.add_done_callback(lambda _: seen.extend(woken([asked.done_lock])))

    callers.complete([asked, submitted])

    assert seen == [True]


def test_a_relay_that_has_ended_restarts_at_once(relay):
    waiting(relay, 1)
    relay.advance(0)
    relay.wake_next()
    locks = waiting(relay, 2)

    relay.advance(1)

    assert woken(locks) == [True, False]
