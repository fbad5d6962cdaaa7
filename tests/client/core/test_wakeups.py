"""The core's wakeups: rare while calls are answered, and in time when they are not."""

from typing import Any

import pytest

from rewind.core.base.connection import UNRESPONSIVE_US
from rewind.core.core import CHECK_INTERVAL_US, IDLE_CHECK_INTERVAL_US
from rewind_cluster.protocol.client_messages import CLIENT_CODEC, GetMap, ReadStream, StreamIs, pack_chunk


def begin_read(lab: Any, stream: str = "s") -> Any:
    request = lab.calls.read(stream, 0, None, False, "linearizable", None, None).next_request()
    lab.core.request(request, lab.now_us)
    return request


@pytest.fixture
def calm(lab: Any) -> Any:
    """Return a lab whose next look is `IDLE_CHECK_INTERVAL_US` away, with no call in flight."""
    lab.run(lab.append("s"))
    lab.advance(IDLE_CHECK_INTERVAL_US)
    lab.run(begin_read(lab))
    assert lab.core.wake_us == lab.now_us + IDLE_CHECK_INTERVAL_US
    return lab


def test_calls_that_are_answered_move_no_timer(calm: Any) -> None:
    wake_us = calm.core.wake_us
    calm.advance(1000)

    calls = [begin_read(calm), calm.append("s")]
    calm.settle()

    assert all(call.result is not None for call in calls)
    assert calm.core.wake_us == wake_us


@pytest.mark.parametrize("later_us", [0, IDLE_CHECK_INTERVAL_US // 2 + 1, IDLE_CHECK_INTERVAL_US - 1])
@pytest.mark.parametrize("begin", [begin_read, lambda lab: lab.append("s")], ids=["read", "append"])
def test_a_silent_leader_is_noticed_in_time_whenever_the_call_began(calm: Any, begin: Any, later_us: int) -> None:
    calm.advance(later_us)
    calm.leading().paused = True
    asked = []
    for node in calm.cluster.nodes:
        node.answer = lambda message, _: asked.append(type(message))

    begin(calm)
    calm.advance(UNRESPONSIVE_US + CHECK_INTERVAL_US)

    assert GetMap in asked


@pytest.mark.parametrize("begin", [begin_read, lambda lab: lab.append("s")], ids=["read", "append"])
def test_a_call_that_cannot_be_sent_brings_the_next_check_closer(calm: Any, begin: Any) -> None:
    calm.crash(calm.leading())
    calm.core._map_due_us = calm.now_us + IDLE_CHECK_INTERVAL_US  # which would wake it as well
    calm.settle()

    begin(calm)
    calm.settle()

    assert calm.core.wake_us == calm.now_us + CHECK_INTERVAL_US


def test_a_corrupt_answer_is_asked_for_again_before_the_next_check(calm: Any) -> None:
    damaged = [pack_chunk([(1, 1, 1, b"no events")])]

    def answer(message: Any, _: Any) -> Any:
        if isinstance(message, ReadStream) and damaged:
            return [[CLIENT_CODEC.encode(StreamIs(message.request, 1, 1, more=False)), damaged.pop()]]
        return None

    calm.leading().answer = answer

    request = begin_read(calm)
    calm.advance(CHECK_INTERVAL_US)

    assert not damaged
    assert len(request.result.events) == 1
