"""Effect workers that slow down: `Pause`, the pace after it, and jitter."""

import math
import pickle
import threading
from collections import deque
from unittest.mock import Mock

import pytest
from app_examples.domain import CODEC, WAIT_S, RefusedError, append
from freezegun import freeze_time
from waiting import until

import rewind
from rewind.app import AsyncEffects, Effects, Pause, settle
from rewind.app.base.failures import retry_pause_s, with_jitter
from rewind.app.reactors import reactor_worker
from rewind.app.reactors.throttle import Throttle


def send_all(mails, latency_ms, limited_until_ms=math.inf):
    """Simulate a service that takes 10 calls in any second. Return the simulated seconds, and its refusals."""
    throttle, running, accepted, refusals = Throttle(), deque(), [], 0
    for now_ms in range(100_000):
        while running and running[0][0] <= now_ms:
            if running.popleft()[1]:
                throttle.accept()
            else:
                throttle.refuse(1, now_ms / 1000)
                mails, refusals = mails + 1, refusals + 1
        if not mails and not running:
            break
        for _ in range(throttle.admit(min(mails, 32 - len(running)), now_ms / 1000)):
            throttle.begin()
            has_room = len(accepted) < 10 or accepted[-10] <= now_ms - 1000 or now_ms >= limited_until_ms
            accepted += [now_ms] * has_room
            running.append((now_ms + latency_ms, has_room))
            mails -= 1
    return now_ms / 1000, refusals


@pytest.mark.parametrize("latency_ms", [100, 20, 1])
def test_a_worker_keeps_the_pace_of_a_limited_service_with_few_refusals(latency_ms):
    seconds, refusals = send_all(300, latency_ms)

    assert (seconds < 35, refusals < 60) == (True, True)


def test_a_worker_is_soon_at_full_speed_when_the_limit_ends():
    assert send_all(3000, 20, limited_until_ms=3000)[0] < 3 + 3000 / 32 * 0.02 + 0.3


def test_a_call_that_hangs_after_a_pause_holds_the_others_back_for_a_second():
    throttle = Throttle()
    throttle.refuse(5, 0)
    throttle.refuse(1, 1)
    during, after = throttle.admit(9, 4.9), throttle.admit(9, 5)
    throttle.begin()

    assert (during, after, throttle.admit(9, 5.9), throttle.admit(9, 6)) == (0, 1, 0, 1)


def test_a_pause_takes_a_number_or_a_header_within_limits():
    given = {2: 2, " 120": 120, "1.5": 1.5, "0": 0.1, "-5": 0.1, "9" * 400: 86_400, 10**400: 86_400}
    given |= {"Fri, 01 Jan 2027 00:00:30 GMT": 30, "Wed, 21 Oct 2015 07:28:00 GMT": 0.1}
    given |= {"": 1, "soon": 1, "nan": 1, "Fri, 01 Jan 2027 23:59:60 GMT": 1, "30, 40": 40, "1798761620": 20}

    with freeze_time("2027-01-01"):
        assert {each: Pause(each).seconds for each in given} == given
    assert Pause("Wed, 21 Oct 2015 07:28:09 GMT", date="Wed, 21 Oct 2015 07:28:00 GMT").seconds == 9
    assert pickle.loads(pickle.dumps(Pause("7"))).seconds == 7  # noqa: S301
    for wrong in None, True, math.nan, b"1":
        with pytest.raises(rewind.InvalidArgument, match="Pause needs"):
            Pause(wrong)


def test_pauses_between_attempts_double_and_differ():
    for failures, most_s in (0, 1), (3, 8), (999, 300):
        pauses = {with_jitter(retry_pause_s(failures)) for _ in range(20)}

        assert 0.75 * most_s <= min(pauses) < max(pauses) <= most_s


def test_pauses_use_up_no_attempt_and_go_on_beside_a_call_that_hangs(store, monkeypatch, caplog):
    outcomes, may_end = Mock(side_effect=[Pause(0), Pause(0), RefusedError, None]), threading.Event()
    monkeypatch.setattr(reactor_worker, "retry_pause_s", pause_s := Mock(return_value=0))
    append(store, "hangs", 0)
    append(store, "s", 1)

    def perform(value, *_):
        return outcomes() if value.n else may_end.wait(2 * WAIT_S)

    with Effects(store, "e", CODEC, perform, after=None, max_attempts=2):
        until(lambda: outcomes.call_count == 4)
        may_end.set()

    pause_s.assert_called_once_with(0)
    assert (store.group_status("e").parked, caplog.text.count("slows down")) == (0, 1)


@pytest.mark.slow
def test_a_long_pause_holds_back_all_streams_is_reported_and_delays_no_stop(store, monkeypatch):
    perform = Mock(side_effect=Pause(3600))
    monkeypatch.setattr(reactor_worker, "STALL_S", 0)
    append(store, "a", 1)

    with Effects(store, "e", CODEC, perform, after=None) as effects:
        until(lambda: isinstance(effects.error, Pause))
        append(store, "b", 2)
        with pytest.raises(rewind.DeadlineExceeded):
            effects.catch_up(timeout=0.5)

    assert (perform.call_count, store.group_status("e").lag) == (1, 2)


@pytest.mark.asyncio
async def test_with_asyncio_catching_up_outlasts_a_pause(store, url):
    perform = Mock(side_effect=[Pause(0), None])
    append(store, "s", 1)

    async with rewind.connect_async(url) as own:
        async with AsyncEffects(own, "e", CODEC, perform, after=None, max_attempts=1, concurrency=1) as effects:
            await effects.catch_up()

        assert perform.call_count == 2


def test_settle_waits_for_a_short_pause_and_raises_a_long_one(store):
    effects = Effects(store, "e", CODEC, Mock(side_effect=[Pause(0), None, Pause(60)]), after=None)
    append(store, "s", 1, 2)

    with pytest.raises(Pause, match=r"(?s)60 s.*event 2 "):
        settle(effects)


@pytest.mark.slow
def test_events_that_are_always_refused_let_the_others_pass(store):
    refused, sent = Mock(side_effect=Pause(0)), Mock()
    for number in range(3):
        append(store, f"{{k}}{number}", 0)

    with Effects(store, "e", CODEC, lambda value, *_: (sent if value.n else refused)(), after=None):
        until(lambda: refused.call_count >= 3)
        append(store, "{k}healthy", 1, 2, 3)
        until(lambda: sent.call_count == 3)

    assert store.group_status("e").lag == 3
