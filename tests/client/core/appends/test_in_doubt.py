"""In-doubt appends with `expected=ANY`: outcome probes, and deduplication of retries by event ID."""

from typing import Any
from uuid import UUID

import pytest
from raw_protocol.appends import unpack_batch

from rewind import ANY, NewEvent
from rewind.errors import AccessDenied, OutcomeUnknown, Overloaded, Unavailable
from rewind_cluster.protocol.client_messages import SESSION_WINDOW, Code, Failed


def named(number: int, data: bytes = b"") -> NewEvent:
    return NewEvent("T", data, UUID(int=number))


def append(lab: Any, event: Any, timeout: float = 10.0, expected: int = ANY, stream: str = "s") -> Any:
    made = lab.calls.append(stream, event, expected, timeout)
    lab.core.append(made, lab.now_us)
    return made


def give_up(lab: Any, event: Any, **options: Any) -> Any:
    """Make an append that fails at its caller before the paused leader receives it."""
    lab.leading().paused = True
    made = append(lab, event, timeout=0.1, **options)
    lab.run(made)
    assert isinstance(made.error, OutcomeUnknown)
    return made


def test_an_append_that_had_taken_effect_gives_its_first_answer(lab: Any) -> None:
    lab.run(append(lab, named(1)))
    lab.lossy.add(lab.leading().address)
    lost = append(lab, named(2), timeout=0.1)
    lab.run(lost)
    lab.lossy.clear()
    lab.drop(lab.leading())
    lab.run(append(lab, named(3)))

    again = append(lab, named(2))
    lab.run(again)

    assert isinstance(lost.error, OutcomeUnknown)
    assert (again.result.version, again.result.position) == (2, 2)
    assert lab.cluster.appended == 3


def test_an_append_whose_attempt_comes_late_takes_effect_once(lab: Any) -> None:
    lab.run(append(lab, named(1)))
    give_up(lab, named(2))
    again = append(lab, named(2))
    lab.settle()

    lab.resume(lab.leading())
    lab.run(again)

    assert again.result.version == 2
    assert lab.cluster.appended == 2


def test_an_append_that_was_lost_is_rejected_permanently_before_it_is_retried(lab: Any) -> None:
    lab.run(append(lab, named(1)))
    leader = lab.leading()
    give_up(lab, named(2))
    late, leader.held = leader.held, []
    leader.paused = False
    lab.drop(leader)
    again = append(lab, named(2))
    lab.run(again)

    for _, frames in late:  # the first copy after all, on the connection of today
        leader.handle(lab.routes[leader.address], frames, 0)

    assert again.result.version == 2
    assert lab.cluster.appended == 2


def test_an_unanswered_retry_does_not_report_that_nothing_was_written(lab: Any) -> None:
    lab.run(append(lab, named(1)))
    give_up(lab, named(2))

    again = append(lab, named(2), timeout=0.1)
    other = append(lab, named(3), timeout=0.1)
    lab.run(again, other)

    assert isinstance(again.error, OutcomeUnknown)
    assert type(other.error) is Unavailable


def test_a_failed_retry_of_a_written_append_does_not_report_that_nothing_was_written(lab: Any) -> None:
    lab.run(append(lab, named(1)))
    leader = lab.leading()
    give_up(lab, named(2))
    lab.resume(leader)
    lab.settle()
    leader.refuse = lambda _: Code.OVERLOADED

    again, other = append(lab, named(2), timeout=0.5), append(lab, named(3), timeout=0.5)
    lab.run(again, other)

    assert isinstance(again.error, OutcomeUnknown)
    assert type(other.error) is Overloaded


def test_a_probe_is_sent_for_a_minute_after_the_last_attempt(lab: Any) -> None:
    lab.run(append(lab, named(1)))
    give_up(lab, named(2))
    lab.advance(50_000_000)
    lab.run(append(lab, named(2), timeout=0.1))
    lab.advance(50_000_000)
    last = append(lab, named(2))
    lab.settle()

    lab.resume(lab.leading())
    lab.run(last)

    assert last.result.version == 2
    assert lab.cluster.appended == 2


@pytest.mark.slow
def test_what_is_asked_about_holds_up_nobody_and_is_still_known_afterwards(lab: Any) -> None:
    lab.run(append(lab, named(1)))
    give_up(lab, named(2))
    lab.resume(lab.leading())

    others = [append(lab, named(number)) for number in range(3, 3 * SESSION_WINDOW)]
    lab.run(*others)
    again = append(lab, named(2))
    lab.run(again)

    assert again.result.version == 2
    assert lab.cluster.appended == 3 * SESSION_WINDOW - 1


def test_nothing_overtakes_an_append_that_waits_for_what_became_of_its_first_attempt(lab: Any) -> None:
    lab.run(append(lab, named(1)))
    leader = lab.leading()
    give_up(lab, named(2))
    leader.held.clear()
    leader.paused = False
    lab.drop(leader)

    appends = [append(lab, named(number)) for number in (3, 2, 4)]
    lab.run(*appends)

    assert [each.result.version for each in appends] == [2, 3, 4]


def test_a_batch_to_several_streams_is_deduplicated(lab: Any) -> None:
    parts = [("{k}a", [named(1), named(2)], ANY), ("{k}b", named(3), ANY), ("{k}a", named(4), ANY)]
    lab.run(append(lab, named(9), stream="{k}c"))
    leader = lab.leading("{k}a")
    leader.paused = True
    first = lab.calls.append_many(parts, 0.1)
    lab.core.append(first, lab.now_us)
    lab.run(first)
    lab.resume(leader)
    lab.settle()

    again = lab.calls.append_many(first.error.parts, None)
    lab.core.append(again, lab.now_us)
    lab.run(again)

    assert [result.version for result in again.result] == [2, 1, 3]
    assert lab.cluster.appended == 5


def test_a_probe_is_small_and_expects_what_no_stream_has(lab: Any) -> None:
    lab.run(append(lab, named(1)))
    give_up(lab, named(2, bytes(500_000)))

    frames = lab.leading().held[-1][1]

    ((sequence, is_open, ((stream, expected, _),)),) = unpack_batch(frames[1:])
    assert (sequence, is_open, stream) == (2, True, "s")
    assert expected > 1 << 62
    assert sum(map(len, frames)) < 200


def test_probes_keep_no_store_from_closing(lab: Any) -> None:
    lab.run(append(lab, named(1)))

    give_up(lab, named(2))

    assert not lab.core.writing
    lab.core.abandon()
    lab.ended.clear()
    lab.settle()
    assert lab.ended == []


def test_a_retry_whose_probe_is_lost_with_the_session_advises_reading_first(lab: Any) -> None:
    lab.run(append(lab, named(1)))
    leader = lab.leading()
    give_up(lab, named(2))
    again, other = append(lab, named(2)), append(lab, named(3))
    lab.cluster.sessions.clear()
    leader.held.clear()
    leader.paused = False

    lab.drop(leader)
    lab.run(again, other)

    assert isinstance(again.error, OutcomeUnknown)
    assert "read the stream first" in str(again.error)
    assert other.result.version == 2


def test_a_repetition_of_what_has_taken_effect_that_nobody_answers_may_be_repeated(lab: Any) -> None:
    lab.run(append(lab, NewEvent("T", b"")))
    event = NewEvent("T", b"")
    for _ in range(3):
        reported = give_up(lab, event)
        lab.calls.failed(reported, reported.error)
        lab.resume(lab.leading())
        lab.settle()

    last = append(lab, event)
    lab.run(last)

    assert last.result.version == 2
    assert lab.cluster.appended == 2


def test_why_a_probe_was_refused_is_not_reported_for_later_appends(lab: Any) -> None:
    lab.run(append(lab, named(1)))
    leader = lab.leading()
    give_up(lab, named(2))
    leader.held.clear()
    leader.paused = False
    leader.refuse = lambda _: Code.OVERLOADED
    lab.drop(leader)
    lab.run(append(lab, named(3), timeout=0.5))
    lab.crash(leader)

    late = append(lab, named(4), timeout=0.1)
    lab.run(late)

    assert type(late.error) is Unavailable


def test_what_was_written_before_a_right_ended_stays_unknown_and_takes_effect_once_when_it_is_back(lab: Any) -> None:
    lab.run(append(lab, named(1)))
    leader = lab.leading()
    lab.lossy.add(leader.address)
    lab.run(append(lab, named(2), timeout=0.1))
    leader.refuse = lambda _: Code.ACCESS_DENIED
    lab.lossy.clear()
    lab.drop(leader)

    denied = append(lab, named(2), timeout=0.5)
    lab.run(denied)
    leader.refuse = None
    again = append(lab, named(2))
    lab.run(again)

    assert (type(denied.error), again.result.version, lab.cluster.appended) == (OutcomeUnknown, 2, 2)


def test_a_retry_that_is_denied_a_session_does_not_report_that_nothing_was_written(lab: Any) -> None:
    lab.run(append(lab, named(1)))
    leader = lab.leading()
    give_up(lab, named(2))
    lab.resume(leader)
    lab.settle()
    leader.refuse = lambda _: Code.SESSION_UNKNOWN
    lab.cluster.on_OpenSession = lambda message: Failed(message.request, Code.ACCESS_DENIED, "no right", "", 0)

    again, other = append(lab, named(2)), append(lab, named(3))
    lab.run(again, other)

    assert (type(again.error), type(other.error)) == (OutcomeUnknown, AccessDenied)
