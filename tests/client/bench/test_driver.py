"""How operations are begun, timed and counted, on virtual time."""

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any

import pytest
import virtual_time

from rewind import InvalidArgument, OutcomeUnknown, RewindError, Unavailable
from rewind.bench.driver import Driver, RunStats
from rewind.bench.tasks import Pace

Service = Callable[[int], float]  # how long the operation of a number takes, in seconds
ENDLESS = 1 << 62


async def begun(operation: Coroutine[Any, Any, None]) -> asyncio.Future[None]:
    return asyncio.ensure_future(operation)


def drive(pace: Pace, service: Service, error: RewindError | None = None) -> RunStats:
    """Drive operations that take as long as `service` says, and fail with an error if one is given."""

    async def operate(number: int) -> None:
        await asyncio.sleep(service(number))
        if error is not None:
            raise error

    async def run() -> RunStats:
        return await Driver(pace).run(lambda number: ("append", 1, begun(operate(number))))

    return virtual_time.run(run())


def slower_than(stats: RunStats, milliseconds: float) -> int:
    """Return how many operations took longer."""
    histogram = stats.latencies["append"].histogram()
    counts = [histogram.quantile_ms(100 * (number + 1) / histogram.count) for number in range(histogram.count)]
    return sum(each > milliseconds for each in counts)


def stall(number: int) -> float:
    """Take a millisecond, but for one operation that takes a second."""
    return 1.0 if number == 100 else 0.001


@pytest.mark.slow
def test_a_stall_delays_every_operation_that_was_due_meanwhile() -> None:
    pace = Pace(begin_s=0.0, seconds=5.0, operations=ENDLESS, in_flight=1, rate=100.0)

    stats = drive(pace, stall)

    assert stats.done["append"] == 500
    # Due every 10 ms during a stall of 1 s, answered one by one after it: half of the hundred wait for half a second.
    assert slower_than(stats, 500.0) == pytest.approx(56, abs=3)


@pytest.mark.slow
def test_without_a_rate_a_stall_is_one_slow_operation() -> None:
    pace = Pace(begin_s=0.0, seconds=5.0, operations=ENDLESS, in_flight=1)

    stats = drive(pace, stall)

    assert slower_than(stats, 500.0) == 1


def test_scheduled_operations_that_never_began_are_reported() -> None:
    pace = Pace(begin_s=0.0, seconds=5.0, operations=ENDLESS, in_flight=2, rate=10.0)

    stats = drive(pace, lambda _: 100.0)

    assert stats.done["append"] == 2
    assert stats.not_begun == 48


def test_the_in_flight_limit_is_kept() -> None:
    running = most = 0

    async def operate() -> None:
        nonlocal running, most
        running += 1
        most = max(most, running)
        await asyncio.sleep(0.01)
        running -= 1

    async def run() -> None:
        pace = Pace(begin_s=0.0, seconds=60.0, operations=1000, in_flight=7)
        await Driver(pace).run(lambda _: ("append", 1, begun(operate())))

    virtual_time.run(run())

    assert most == 7


def test_a_count_ends_a_run_as_exactly_as_it_is_given() -> None:
    stats = drive(Pace(begin_s=0.0, seconds=1e9, operations=123, in_flight=10), lambda _: 0.01)

    assert stats.done["append"] == stats.events["append"] == 123
    assert stats.ended_s == pytest.approx(0.13)


@pytest.mark.parametrize("error", [Unavailable("no"), OutcomeUnknown("who knows")])
def test_an_unacknowledged_operation_counts_only_as_a_failure(error: RewindError) -> None:
    stats = drive(Pace(begin_s=0.0, seconds=1e9, operations=5, in_flight=2), lambda _: 0.01, error)

    assert stats.failures == {type(error).__name__: 5}
    assert stats.ended_s > stats.began_s
    assert not stats.done
    assert not stats.events
    assert not stats.latencies


def test_an_error_that_is_the_benchmarks_own_ends_it() -> None:
    with pytest.raises(InvalidArgument):
        drive(Pace(begin_s=0.0, seconds=1e9, operations=5, in_flight=2), lambda _: 0.01, InvalidArgument("wrong"))


@pytest.mark.parametrize(("in_flight", "rate", "held_back"), [(1, 10.0, 9), (20, 10.0, 0), (1, None, 0)])
def test_operations_that_wait_for_the_limit_in_flight_are_counted(in_flight, rate, held_back) -> None:
    pace = Pace(begin_s=0.0, seconds=2.0, operations=20, in_flight=in_flight, rate=rate)

    stats = drive(pace, lambda number: 0.95 if number == 0 else 0.001)

    assert stats.held_back == held_back
