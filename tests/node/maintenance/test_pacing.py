"""The pace of background work, on a model of a node's loop that serves one client."""

from itertools import count
from statistics import mean

import pytest

from rewind_node.base.metrics import Histogram
from rewind_node.maintenance.pacing import BACKOFF_US, SLOW_POLLS_MAX, DutyCycle, Slowdown

REQUEST_US = 200
POLL_US = 100_000


def serve(slice_us, think_us, *, percent=20, uses_spare_time=True, stall_us=0):
    """Return the slices' share of ten seconds, and the client's mean wait. It thinks between its requests.

    Every fiftieth slice takes `stall_us` longer.
    """
    cycle, waits, numbers = DutyCycle(0), [], count(1)
    cycle.may_use_spare_time = uses_spare_time
    now_us = arrival_us = request_us = sliced_us = 0
    while now_us < 10_000_000:
        if now_us >= arrival_us:
            waits.append(now_us - arrival_us)
            cycle.record_client_work(request_us := now_us)
            now_us += REQUEST_US
            arrival_us = now_us + think_us + len(waits) * 7919 % think_us // 2
        if now_us >= cycle.next_us(request_us):
            turn_us = slice_us + stall_us * (next(numbers) % 50 == 0)
            cycle.record_slice_turn(now_us, turn_us, percent)
            now_us, sliced_us = now_us + turn_us, sliced_us + turn_us
        else:
            now_us = min(arrival_us, cycle.next_us(request_us))
    return sliced_us / now_us, mean(waits)


def test_rare_requests_leave_most_of_the_time_and_wait_for_half_a_slice():
    share, wait_us = serve(slice_us=1000, think_us=50_000)

    assert share > 0.9
    assert wait_us < 600


@pytest.mark.parametrize(
    ("slice_us", "think_us", "percent"),
    [(1000, 100, 20), (1000, 1500, 20), (4000, 8000, 20), (1000, 500, 50), (1000, 50_000, 19), (20_000, 300_000, 20)],
    ids=["saturated", "one client", "one far client", "raised share", "lowered share", "slow disk"],
)
def test_spare_time_changes_nothing(slice_us, think_us, percent):
    share, wait_us = serve(slice_us, think_us, percent=percent)

    assert (share, wait_us) == pytest.approx(serve(slice_us, think_us, percent=percent, uses_spare_time=False), 0.05)
    assert share == pytest.approx(percent / 100, rel=0.1)


def test_a_disk_that_stalls_now_and_then_delays_requests_no_more_than_within_the_share():
    share, wait_us = serve(1000, 50_000, stall_us=200_000)

    assert (share, wait_us) == pytest.approx(serve(1000, 50_000, stall_us=200_000, uses_spare_time=False), 0.1)


def test_spare_time_is_used_again_soon_after_the_process_has_stood_still():
    cycle, woke_us = DutyCycle(0), 3_600_000_000
    cycle.record_slice_turn(0, woke_us, 20)
    cycle.record_client_work(woke_us)
    for _ in range(10):
        cycle.record_slice_turn(woke_us, 1000, 20)

    assert cycle.next_us(request_us=0) <= woke_us


def test_what_a_turn_usually_takes_is_not_charged_to_its_slice():
    cycle = DutyCycle(0)
    cycle.record_client_work(0)
    for _ in range(100):
        cycle.record_plain_turn(3000)

    cycle.record_slice_turn(0, 5000, 20)

    assert cycle.next_us(request_us=5000) == pytest.approx(10_000, rel=0.01)


class Appends:
    def __init__(self):
        self.now_us, self._latencies = 0, Histogram()
        self._slowdown = Slowdown(self._latencies)

    def polls(self, *latencies_ms, has_sliced=True):
        """Return for each poll, after one append with that latency, whether spare time must be left unused."""
        verdicts = []
        for latency_ms in latencies_ms:
            self._latencies.observe(latency_ms / 1000)
            self.now_us += POLL_US
            verdicts.append(self._slowdown.poll(self.now_us, has_sliced=has_sliced))
        return verdicts


def test_spare_time_is_left_unused_for_a_while_if_appends_keep_taking_much_longer():
    appends = Appends()
    appends.polls(*[2] * 20, 500, 2, has_sliced=False)

    assert not any(appends.polls(*[3, 3, 400] * 20, 3))
    assert appends.polls(*[8] * SLOW_POLLS_MAX) == [False] * (SLOW_POLLS_MAX - 1) + [True]
    assert appends.polls(*[2] * (BACKOFF_US // POLL_US))[-2:] == [True, False]


@pytest.mark.parametrize("earlier", [[], [1] * 50])
def test_a_latency_that_background_work_does_not_cause_ends_the_use_of_spare_time_only_once(earlier):
    appends = Appends()
    appends.polls(*earlier, has_sliced=False)

    verdicts = appends.polls(*[30] * 1000)

    assert sum(verdicts) == BACKOFF_US // POLL_US


def test_a_slowdown_that_returns_after_each_backoff_delays_few_requests_and_its_end_is_noticed():
    appends, verdicts = Appends(), [False]
    appends.polls(*[2] * 20, has_sliced=False)

    for _ in range(6000):
        verdicts += appends.polls(2 if verdicts[-1] else 50)

    assert verdicts.count(False) < len(verdicts) / 100
    assert not any(appends.polls(*[2] * 2000)[-100:])
    assert sum(appends.polls(*[50] * SLOW_POLLS_MAX, *[2] * 1000)) == BACKOFF_US // POLL_US
