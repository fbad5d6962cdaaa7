"""Failure attribution, in simulated time: the events that are blamed when an exception ends a member."""

import asyncio
import builtins
from collections import OrderedDict
from collections.abc import Callable
from typing import Any

import pytest
from client_lab.groups import add, positions

SECOND_US = 1_000_000


def raised(call: Callable[..., object], *arguments: Any) -> BaseException:
    """Return what a call raises, with the way that it has come."""
    try:
        call(*arguments)
    except BaseException as error:  # noqa: BLE001 - whatever it is
        return error
    raise AssertionError("it raised nothing")


def stop(end: type[BaseException], _: Any) -> None:
    raise end


def take_first(one: Any, worker: Any) -> Any:
    """Return the first delivery of a new member, which may have to be announced to the cluster first."""
    for _ in range(100):
        one.advance(SECOND_US // 10)
        if taken := worker.take(1):
            return taken[0]
    raise AssertionError("nothing came")


def handle(delivery: Any) -> None:
    raise KeyError(f"email of {delivery.event.stream}")


def attempts(one: Any) -> dict[int, int]:
    return {position: count for position, (count, _) in one.cluster.groups.group("mailer", 1).attempts.items()}


def test_an_event_that_ends_its_consumer_is_parked_at_the_last_attempt_and_its_stream_goes_on(
    one: Any, make_worker: Any
) -> None:
    add(one, *"aab")
    seen = []
    for _ in range(4):
        worker = make_worker(one, max_attempts=3)
        delivery = take_first(one, worker)
        seen.append((delivery.event.position, delivery.attempt))
        if delivery.event.position == 1:
            worker.end_with(raised(handle, delivery))
        one.advance(SECOND_US)

    group = one.cluster.groups.group("mailer", 1)
    assert seen == [(1, 1), (1, 2), (1, 3), (2, 1)]
    assert [(each, parked.attempts, parked.reason) for each, parked in group.parked.items()] == [
        (1, 3, "its consumer ended with KeyError: 'email of a'")
    ]


def test_what_other_threads_had_in_hand_when_one_failed_keeps_its_attempts(one: Any, make_worker: Any) -> None:
    add(one, *"abc")
    worker = make_worker(one)
    one.settle()
    taken = worker.take()

    def hand_out() -> None:
        for delivery in taken:
            last = delivery
        handle(taken[1])  # as the result of a future raises it, in the loop that has handed out more since
        last.ack()

    worker.end_with(raised(hand_out))
    one.advance(SECOND_US)

    assert attempts(one) == {2: 1}


def test_an_event_is_found_where_its_delivery_was_not_passed_on(one: Any, make_worker: Any) -> None:
    add(one, *"abc")
    worker = make_worker(one)
    one.settle()
    taken = worker.take()

    def write(event: Any) -> None:
        raise OSError(event.stream)

    worker.end_with(raised(write, taken[2].event))
    one.advance(SECOND_US)

    assert attempts(one) == {3: 1}


def test_an_event_is_found_in_a_mapping_that_is_no_dict(one: Any, make_worker: Any) -> None:
    add(one, *"abc")
    worker = make_worker(one)
    one.settle()
    mapping = getattr(builtins, "frozendict", OrderedDict)

    worker.end_with(raised(lambda _: 1 / 0, mapping(job=worker.take()[2])))
    one.advance(SECOND_US)

    assert attempts(one) == {3: 1}


def test_of_several_tasks_those_that_failed_are_counted_and_those_that_were_cancelled_are_not(
    one: Any, make_worker: Any
) -> None:
    add(one, *"abcd")
    worker = make_worker(one)
    one.settle()
    taken = worker.take()

    async def work(delivery: Any) -> None:
        if delivery.event.stream in "bd":
            handle(delivery)
        await asyncio.Event().wait()

    async def run() -> None:
        async with asyncio.TaskGroup() as tasks:
            for delivery in taken:
                tasks.create_task(work(delivery))

    worker.end_with(raised(lambda: asyncio.run(run())))
    one.advance(SECOND_US)

    assert attempts(one) == {2: 1, 4: 1}


def test_where_an_exception_shows_no_event_the_first_in_hand_is_suspected_as_after_a_death(
    one: Any, make_worker: Any
) -> None:
    add(one, *"abc")
    worker = make_worker(one)
    one.settle()
    worker.take()[0].ack()

    worker.end_with(raised(int, "seven"))
    one.advance(SECOND_US)

    assert attempts(one) == {2: 1}


@pytest.mark.parametrize("end", [KeyboardInterrupt, SystemExit, asyncio.CancelledError, None], ids=str)
def test_a_stop_that_somebody_wanted_costs_no_attempt(one: Any, make_worker: Any, end: Any) -> None:
    add(one, *"abc")
    for _ in range(3):
        worker = make_worker(one, max_attempts=2)
        one.advance(SECOND_US)
        worker.take(2)

        if end is None:
            worker.leave()
        else:
            worker.end_with(raised(stop, end, worker.taken[0]))
        one.advance(SECOND_US)

        assert [(each.event.position, each.attempt) for each in worker.taken] == [(1, 1), (2, 1)]


def test_closing_a_group_while_handling_an_unrelated_error_costs_no_attempt(one: Any, make_worker: Any) -> None:
    add(one, *"abc")
    worker = make_worker(one)
    one.settle()
    worker.take()

    worker.end_with(raised(int, "seven"), guess=False)
    one.advance(SECOND_US)

    assert attempts(one) == {}


def test_of_what_nobody_holds_any_more_the_first_is_suspected_once(one: Any, make_worker: Any) -> None:
    add(one, *"abc")
    worker = make_worker(one)
    one.settle()
    worker.take()

    for _ in range(2):
        one.core.groups.abandon(worker.deliveries, one.now_us)
    one.advance(SECOND_US)

    assert attempts(one) == {1: 1}


def test_a_replay_that_ends_its_consumer_is_parked_again_at_once(one: Any, make_worker: Any) -> None:
    add(one, "a")
    first = make_worker(one)
    one.settle()
    first.take(1)[0].park("later")
    one.advance(SECOND_US)
    parked = one.cluster.groups.group("mailer", 1).parked
    parked[1].replaying = True
    one.advance(2 * SECOND_US)

    (replay,) = first.take()
    first.end_with(raised(handle, replay))
    second = make_worker(one)
    again = second.work_for(3 * SECOND_US)

    assert (parked[1].reason, parked[1].replaying) == ("its consumer ended with KeyError: 'email of a'", False)
    assert positions(again) == []
