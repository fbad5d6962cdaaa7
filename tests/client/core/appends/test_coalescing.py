"""Linger and batch coalescing: a writer sends at once unless waiting for a larger batch saves commits."""

from typing import Any

import pytest

from rewind.core.appends.writer import BATCHES_IN_FLIGHT_MAX, BEHIND_US, LINGER_US, SMALL_BYTES
from rewind.core.appends.writers import APPENDS_MIN, ROUND_DELAY_US, ROUND_DELAY_US_MAX
from rewind.packing import EVENT_BYTES


def batches(lab: Any) -> int:
    """Return how many batches the leader has heard."""
    return len(lab.leading().appends())


@pytest.fixture
def after_ten(lab: Any) -> Any:
    """Return a lab whose last batch held ten appends, all answered."""
    lab.run(lab.append("s"))
    lab.run(*[lab.append("s") for _ in range(10)])
    lab.leading().hears.clear()
    return lab


def test_one_at_a_time_leaves_at_once(lab: Any) -> None:
    lab.run(lab.append("s"))
    began_us = lab.now_us

    for _ in range(5):
        append = lab.append("s")
        lab.settle()
        assert append in lab.ended

    assert lab.now_us == began_us


def test_fewer_than_the_last_batch_held_wait_a_little_for_more(after_ten: Any) -> None:
    lab = after_ten
    early = lab.append("s")
    lab.advance(LINGER_US - 1)
    assert early not in lab.ended

    late = lab.append("s")
    lab.advance(1)

    assert early in lab.ended
    assert late in lab.ended
    assert batches(lab) == 1


def test_as_many_as_the_last_batch_held_leave_at_once(after_ten: Any) -> None:
    lab = after_ten
    began_us = lab.now_us

    appends = [lab.append("s") for _ in range(10)]
    lab.settle()

    assert all(append in lab.ended for append in appends)
    assert lab.now_us == began_us
    assert batches(lab) == 1


def test_who_waited_once_does_not_wait_again(after_ten: Any) -> None:
    lab = after_ten
    lab.append("s")
    lab.advance(LINGER_US)
    began_us = lab.now_us

    alone = lab.append("s")
    lab.settle()

    assert alone in lab.ended
    assert lab.now_us == began_us


def test_behind_a_batch_in_flight_fewer_wait_until_it_is_answered(after_ten: Any) -> None:
    lab = after_ten
    leader = lab.leading()
    leader.paused = True
    first = [lab.append("s") for _ in range(10)]
    lab.settle()
    second = lab.append("s")
    lab.advance(LINGER_US * 2)
    assert len(leader.held) == 1

    lab.resume(leader)
    lab.advance(LINGER_US)

    assert all(append in lab.ended for append in (*first, second))
    assert batches(lab) == 2


def test_behind_a_batch_that_takes_long_they_wait_no_longer_than_that(after_ten: Any) -> None:
    lab = after_ten
    leader = lab.leading()
    leader.paused = True
    for _ in range(10):
        lab.append("s")
    lab.settle()
    lab.append("s")
    lab.advance(BEHIND_US - 1)
    assert len(leader.held) == 1

    lab.advance(1)

    assert len(leader.held) == 2


def test_a_third_batch_waits_for_an_answer_however_long_it_takes(after_ten: Any) -> None:
    lab = after_ten
    leader = lab.leading()
    leader.paused = True
    for _ in range(3):
        for _ in range(10):
            lab.append("s")
        lab.advance(BEHIND_US)

    lab.advance(10 * BEHIND_US)

    assert len(leader.held) == 2


def test_the_core_says_how_many_appends_it_waits_for_and_only_while_it_does(after_ten: Any) -> None:
    first = after_ten.append("s")
    after_ten.settle()
    assert after_ten.core.missing() == {(first.origin.context, first.partition): 9}

    after_ten.advance(LINGER_US)

    assert after_ten.core.missing() == {}


def test_appends_that_linger_keep_their_order(after_ten: Any) -> None:
    lab = after_ten
    appends = []
    for _ in range(9):
        appends.append(lab.append("s"))
        lab.advance(LINGER_US // 4)

    lab.run(*appends)

    assert [append.result.version for append in appends] == list(range(12, 21))


def spread(lab: Any, count: int) -> list[Any]:
    """Begin appends to as many streams, and send what is due."""
    appends = [lab.append(f"s-{number}") for number in range(count)]
    lab.settle()
    return appends


@pytest.fixture
def amid_a_round(make_lab: Any) -> Any:
    """Return a lab of many partitions in which all nodes have answered many small batches, but the first."""
    lab = make_lab(partitions=16).connect()
    lab.run(*spread(lab, 2 * APPENDS_MIN))
    lab.cluster.nodes[0].paused = True
    spread(lab, 2 * APPENDS_MIN)
    lab.ended.clear()
    return lab


def test_small_batches_to_many_partitions_leave_when_all_before_them_are_answered(amid_a_round: Any) -> None:
    lab = amid_a_round
    appends = spread(lab, APPENDS_MIN)
    lab.advance(2 * LINGER_US)
    assert not lab.ended

    lab.resume(lab.cluster.nodes[0])
    lab.settle()

    assert all(append in lab.ended for append in appends)


def test_a_silent_node_puts_off_two_rounds_for_a_moment_and_no_more(amid_a_round: Any) -> None:
    lab = amid_a_round
    for _ in range(BATCHES_IN_FLIGHT_MAX):
        spread(lab, 2 * APPENDS_MIN)
        lab.advance(2 * APPENDS_MIN * ROUND_DELAY_US - 1)
        assert not lab.ended
        lab.advance(1)
        assert lab.ended
        lab.ended.clear()

    spread(lab, 2 * APPENDS_MIN)

    assert lab.ended


@pytest.mark.parametrize(("sent", "patience_us"), [(APPENDS_MIN, BEHIND_US), (1000, ROUND_DELAY_US_MAX)])
def test_the_round_delay_follows_what_was_sent_and_not_what_waits(make_lab: Any, sent: int, patience_us: int) -> None:
    lab = make_lab(partitions=16).connect()
    lab.run(*spread(lab, 2 * APPENDS_MIN))
    lab.cluster.nodes[0].paused = True
    spread(lab, sent)
    lab.ended.clear()
    spread(lab, 1000)
    lab.advance(patience_us - 1)
    assert not lab.ended

    lab.advance(1)

    assert lab.ended


def test_appends_with_little_time_wait_for_no_round(amid_a_round: Any) -> None:
    for number in range(2 * APPENDS_MIN):
        amid_a_round.append(f"s-{number}").timeout_us = ROUND_DELAY_US_MAX

    amid_a_round.settle()

    assert amid_a_round.ended


@pytest.mark.slow
def test_large_batches_wait_for_no_round(amid_a_round: Any) -> None:
    spread(amid_a_round, 16 * SMALL_BYTES // EVENT_BYTES)

    assert amid_a_round.ended


def test_few_appends_wait_for_no_round(amid_a_round: Any) -> None:
    spread(amid_a_round, 6)

    amid_a_round.advance(LINGER_US)

    assert amid_a_round.ended
