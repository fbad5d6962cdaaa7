"""Which requests of `rewind group push` may be in flight together, in simulated time."""

from contextlib import ExitStack
from types import SimpleNamespace

import pytest

from rewind.gateway.admission import PROBE_INTERVAL_S, Admission, Isolation


@pytest.fixture
def clock(monkeypatch):
    clock = SimpleNamespace(now_s=1.0, monotonic=lambda: clock.now_s)
    monkeypatch.setattr("rewind.gateway.admission.time", clock)
    return clock


@pytest.fixture
def admitted():
    """Return a function that tries to begin a request for each stream, and returns the streams that may send."""
    with ExitStack() as in_flight:

        def admit(admission, stream):
            with ExitStack() as stack:
                slot = stack.enter_context(admission.slot(0))
                if slot and admission.begin(slot, stream, Isolation.NONE, has_waited=True):
                    in_flight.enter_context(stack.pop_all())
                    return stream
            return ""

        yield lambda admission, streams: "".join(admit(admission, stream) for stream in streams)


def test_spare_slots_open_one_by_one_while_all_requests_are_slow(clock, admitted):
    admission, rounds = Admission(2, 2, 1.0), []

    for _ in range(4):
        rounds.append(admitted(admission, "abc"))
        clock.now_s += 1

    assert rounds == ["ab", "a", "a", ""]


def test_slow_streams_leave_the_last_slot_to_the_others(clock, admitted):
    admission = Admission(3, 0, 1.0)
    for stream in "abc":
        with admission.slot(0) as slot:
            admission.begin(slot, stream, Isolation.NONE, has_waited=False)
            clock.now_s += 1
            admission.end(slot, broke_off=False)

    assert admitted(admission, "abcde") == "abd"


def test_a_rate_limit_on_all_streams_is_probed_slowly_until_an_event_is_accepted(clock, admitted):
    admission = Admission(8, 0, 100.0)
    for _ in range(8):
        admission.record_rate_limit(30)

    first = admitted(admission, "ab")
    clock.now_s += PROBE_INTERVAL_S
    second = admitted(admission, "cd")
    admission.lift_rate_limit()

    assert (first, second, admitted(admission, "ef")) == ("a", "c", "ef")
