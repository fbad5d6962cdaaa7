"""Appends in the core: sequence numbers, send epochs, retries, and the outcome that callers get."""

from itertools import count
from typing import Any

import pytest
from fakes.cluster import NODE_CLOCK_AHEAD_US
from raw_protocol.appends import unpack_batch

from rewind import ANY, NewEvent
from rewind.core.appends.writer import Writer
from rewind.engine.deduplication import this_caller
from rewind.errors import (
    OutcomeUnknown,
    Unavailable,
    WrongExpectedVersion,
)
from rewind.tokens import Origin
from rewind_cluster.errors import ProtocolError
from rewind_cluster.protocol.client_messages import (
    CLIENT_CODEC,
    SESSION_WINDOW,
    AppendBatch,
    AppendsDone,
    Code,
    HelloRequired,
    OpenSession,
)


def test_an_append_is_answered_with_its_place(lab: Any) -> None:
    append = lab.append("s")

    lab.run(append)

    assert append.error is None
    assert (append.result.version, append.result.position) == (1, 1)
    assert append.result.partition == lab.cluster.partition_of("s")
    assert append.result.token == f"cluster-1/1/{append.result.partition}:1"


def test_appends_that_wait_together_travel_in_one_batch(lab: Any) -> None:
    lab.run(lab.append("s"))
    lab.leading().hears.clear()

    appends = [lab.append("s") for _ in range(50)]
    lab.run(*appends)

    assert len(lab.leading().appends()) == 1
    assert [append.result.version for append in appends] == list(range(2, 52))


def test_a_batch_is_closed_when_it_is_large(lab: Any) -> None:
    appends = [lab.append("s", data=bytes(600_000)) for _ in range(4)]

    lab.run(*appends)

    assert len(lab.leading().appends()) == 2


def test_no_more_numbers_than_the_window_are_outstanding(lab: Any) -> None:
    lab.run(lab.append("s"))
    leader = lab.leading()
    leader.paused = True

    appends = [lab.append("s") for _ in range(SESSION_WINDOW + 500)]
    lab.settle()

    sent = sum(len(unpack_batch(frames[1:])) for _, frames in leader.held if len(frames) > 1)
    assert sent == SESSION_WINDOW
    lab.resume(leader)
    lab.run(*appends)
    assert [append.result.version for append in appends] == list(range(2, SESSION_WINDOW + 502))


def test_a_deadline_is_sent_in_the_nodes_time(lab: Any) -> None:
    lab.run(lab.append("s"))
    lab.leading().hears.clear()

    lab.run(lab.append("s", timeout=3.0))

    (batch,) = lab.leading().appends()
    assert batch.deadline_us == lab.now_us + NODE_CLOCK_AHEAD_US + 3_000_000


def test_after_a_refusal_with_a_hint_all_go_to_the_named_leader_at_once_and_in_order(lab: Any) -> None:
    lab.run(lab.append("s"))
    old = lab.leading()
    partition = lab.cluster.partition_of("s")
    new = lab.cluster.other(old)
    lab.cluster.elect(partition, new)  # without notifying the client
    began_us = lab.now_us

    appends = [lab.append("s") for _ in range(5)]
    lab.settle()

    assert [append.result.version for append in appends] == [2, 3, 4, 5, 6]
    assert lab.now_us == began_us
    assert new.appends()[0].epoch > old.appends()[-1].epoch


def test_after_a_refusal_for_load_all_are_sent_again_in_order_in_a_new_epoch(lab: Any) -> None:
    lab.run(lab.append("s"))
    leader = lab.leading()
    refusals = iter([Code.OVERLOADED, Code.OVERLOADED])
    leader.refuse = lambda _: next(refusals, None)
    first_epoch = leader.appends()[-1].epoch

    appends = [lab.append("s") for _ in range(3)]
    lab.run(*appends)

    assert [append.result.version for append in appends] == [2, 3, 4]
    assert [batch.epoch for batch in leader.appends()[1:]] == [first_epoch, first_epoch + 1, first_epoch + 2]


def test_refused_attempts_are_not_in_doubt(lab: Any) -> None:
    opens: list[bool] = []
    leader = lab.leading()
    refusals = iter([Code.OVERLOADED])

    def spy(_: Any, batch: Any) -> None:
        opens.extend(is_open for _, is_open, _ in batch or [])

    leader.answer = spy
    leader.refuse = lambda _: next(refusals, None)

    lab.run(lab.append("s"))

    assert opens == [False, False]


def test_an_attempt_on_a_broken_connection_is_in_doubt_and_takes_effect_once(lab: Any) -> None:
    lab.run(lab.append("s"))
    leader = lab.leading()
    opens: list[bool] = []
    leader.answer = lambda _, batch: opens.extend(is_open for _, is_open, _ in batch or [])
    lab.lossy.add(leader.address)

    append = lab.append("s")
    lab.settle()
    lab.lossy.clear()
    lab.drop(leader)
    lab.run(append)

    assert opens == [False, True]
    assert append.result.version == 2
    assert lab.cluster.appended == 2


@pytest.mark.parametrize("position", [None, {}, "1"])
def test_an_answer_that_gives_no_place_breaks_the_protocol_and_not_the_store(position: Any) -> None:
    writer = Writer(1, Origin("cluster-1", 1), count(1))

    with pytest.raises(ProtocolError):
        writer.answered(0, [[1, Code.OK, [1], position, 5, None, None]], [])


def test_a_wrong_version_is_final_at_once(lab: Any) -> None:
    lab.run(lab.append("s"))
    began_us = lab.now_us

    append = lab.append("s", expected=0)
    lab.settle()

    assert isinstance(append.error, WrongExpectedVersion)
    assert (append.error.stream, append.error.expected, append.error.actual) == ("s", 0, 1)
    assert lab.now_us == began_us


def test_a_wrong_version_that_only_one_attempt_met_is_rejected_while_another_is_in_doubt(lab: Any) -> None:
    """The first copy was refused by a leader that was deposed; the second is taken by the next."""
    lab.run(lab.append("s"))
    partition = lab.cluster.partition_of("s")
    old = lab.leading()
    new = lab.cluster.other(old)
    old.paused = True
    append = lab.append("s", expected=1)
    lab.settle()
    new.paused = True
    lab.push(lab.cluster.elect(partition, new))
    lab.advance(400_000)  # the map's news move the burst to the new leader, which says nothing yet

    batch = AppendBatch
    held = [frames for _, frames in old.held if len(frames) > 1]
    assert held
    (sequence, _, _), *_ = unpack_batch(held[-1][1:])
    refusal = [sequence, int(Code.WRONG_VERSION), "s", 1, 0, False]
    first = _last_batch(old, batch)
    assert _last_batch(new, batch).epoch > first.epoch
    reported = AppendsDone(partition, first.session, first.epoch, [refusal], 0)
    lab.push([(old, lab.routes[old.address], [_encode(reported)])])
    lab.settle()

    assert append.error is None
    lab.resume(new)
    lab.run(append)
    assert append.result.version == 2


def test_an_answer_of_an_older_epoch_is_true_and_its_refusal_settles_one_attempt(lab: Any) -> None:
    lab.run(lab.append("s"))
    partition = lab.cluster.partition_of("s")
    old = lab.leading()
    new = lab.cluster.other(old)
    old.paused = new.paused = True
    taken, refused = lab.append("s", timeout=2.0), lab.append("s", timeout=2.0)
    lab.settle()
    lab.cluster.elect(partition, new)
    lab.advance(400_000)
    first = _last_batch(old, AppendBatch)

    answers = [[2, 0, [7], 7, 99, None, None], [3, int(Code.OVERLOADED), "full"]]
    reported = AppendsDone(partition, first.session, first.epoch, answers, 0)
    lab.push([(old, lab.routes[old.address], [_encode(reported)])])
    lab.settle()

    assert taken.result.version == 7
    lab.run(refused)
    assert isinstance(refused.error, OutcomeUnknown)


def test_what_a_former_leader_answers_late_is_not_sent_to_the_new_one(
    lab: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    lab.run(lab.append("s"))
    partition = lab.cluster.partition_of("s")
    old = lab.leading()
    new = lab.cluster.other(old)
    old.paused = True
    appends = [lab.append("s") for _ in range(10)]
    lab.settle()
    news = lab.cluster.elect(partition, new)
    new.paused = True
    monkeypatch.setattr("rewind.core.appends.writer.BATCH_BYTES_TARGET", 1)  # so most of them wait behind the first two
    lab.push(news)
    lab.settle()
    first = _last_batch(old, AppendBatch)

    answer = [2, 0, [*range(2, 12)], 2, 99, None, None]
    reported = AppendsDone(partition, first.session, first.epoch, [answer], 0)
    lab.push([(old, lab.routes[old.address], [_encode(reported)])])
    lab.run(*appends)

    assert [append.result.version for append in appends] == [*range(2, 12)]
    assert sum(len(unpack_batch(frames[1:])) for _, frames in new.held if len(frames) > 1) == 2


def test_a_stopped_leader_does_not_keep_appends_when_another_is_announced(lab: Any) -> None:
    lab.run(lab.append("s"))
    old = lab.leading()
    old.paused = True
    appends = [lab.append("s") for _ in range(3)]
    lab.settle()
    began_us = lab.now_us

    lab.push(lab.cluster.elect(lab.cluster.partition_of("s"), lab.cluster.other(old)))
    lab.settle()

    assert [append.result.version for append in appends] == [2, 3, 4]
    assert lab.now_us == began_us


@pytest.mark.parametrize("idle_us", [0, 1_010_000])
def test_a_silent_leader_makes_the_client_ask_others_who_leads(lab: Any, idle_us: int) -> None:
    lab.run(lab.append("s"))
    lab.advance(idle_us)
    old = lab.leading()
    old.paused = True
    append = lab.append("s")
    lab.settle()
    lab.cluster.elect(lab.cluster.partition_of("s"), lab.cluster.other(old))  # without notifying the client
    began_us = lab.now_us

    lab.run(append)

    assert append.result.version == 2
    assert 300_000 <= lab.now_us - began_us <= 500_000


def test_late_attempts_of_a_stopped_leader_do_not_take_effect_twice(lab: Any) -> None:
    lab.run(lab.append("s"))
    old = lab.leading()
    old.paused = True
    appends = [lab.append("s") for _ in range(3)]
    lab.settle()
    lab.push(lab.cluster.elect(lab.cluster.partition_of("s"), lab.cluster.other(old)))
    lab.run(*appends)

    lab.resume(old)
    lab.settle()

    assert lab.cluster.appended == 4


def test_an_unknown_session_without_in_doubt_attempts_is_replaced_and_order_kept(lab: Any) -> None:
    lab.run(lab.append("s"))
    lab.cluster.sessions.clear()

    appends = [lab.append("s") for _ in range(4)]
    lab.run(*appends)

    assert [append.result.version for append in appends] == [2, 3, 4, 5]
    assert lab.cluster.appended == 5


def test_an_unknown_session_with_an_in_doubt_attempt_ends_unknown(lab: Any) -> None:
    lab.run(lab.append("s"))
    leader = lab.leading()
    lab.lossy.add(leader.address)
    lost = lab.append("s")
    lab.settle()
    lab.lossy.clear()
    lab.cluster.sessions.clear()
    began_us = lab.now_us

    lab.drop(leader)
    never_sent = lab.append("s")
    lab.run(lost, never_sent)

    assert isinstance(lost.error, OutcomeUnknown)
    assert never_sent.result.version == 3
    assert lab.now_us - began_us < 1_000_000


def test_nothing_overtakes_an_append_whose_answer_a_lost_session_still_owes(lab: Any) -> None:
    lab.run(lab.append("s"))
    leader = lab.leading()
    leader.paused = True
    first, second = lab.append("s"), lab.append("s")
    lab.settle()
    batch = _last_batch(leader, AppendBatch)

    reported = AppendsDone(batch.partition, batch.session, batch.epoch, [[3, int(Code.SESSION_UNKNOWN), "evicted"]], 0)
    lab.push([(leader, lab.routes[leader.address], [_encode(reported)])])
    lab.advance(100_000)

    assert not [frames for _, frames in leader.held if isinstance(CLIENT_CODEC.decode(frames[0]), OpenSession)]
    reported = AppendsDone(batch.partition, batch.session, batch.epoch, [[2, int(Code.SESSION_UNKNOWN), "evicted"]], 0)
    lab.push([(leader, lab.routes[leader.address], [_encode(reported)])])
    leader.held.clear()
    lab.resume(leader)
    lab.run(first, second)
    assert (first.result.version, second.result.version) == (2, 3)


@pytest.mark.parametrize("end", ["its time is up", "the store closes"])
def test_an_append_that_ends_in_two_ways_at_once_is_completed_once(lab: Any, end: str) -> None:
    lab.run(lab.append("s"))
    leader = lab.leading()
    leader.paused = True
    event = NewEvent("T", b"")
    append = lab.calls.append("s", event, ANY, 1.0)
    append.submitter = lab.calls.deduplicator, this_caller()
    lab.core.append(append, lab.now_us)
    lab.append("s")
    lab.settle()
    batch = _last_batch(leader, AppendBatch)
    reported = AppendsDone(batch.partition, batch.session, batch.epoch, [[3, int(Code.SESSION_UNKNOWN), "evicted"]], 0)
    lab.push([(leader, lab.routes[leader.address], [_encode(reported)])])
    lab.settle()
    first_id = append.key[2]

    lab.drop(leader)
    if end == "its time is up":
        lab.now_us = append.deadline_us
    else:
        lab.core.abandon()
    lab.settle()

    assert isinstance(append.error, OutcomeUnknown)
    repetition, another = (lab.calls.append("s", event, ANY, None) for _ in range(2))
    assert repetition.key[2] == first_id
    assert another.key[2] != first_id


def test_a_deposed_leader_that_does_not_know_the_session_settles_its_attempt_only(lab: Any) -> None:
    lab.run(lab.append("s"))
    old = lab.leading()
    new = lab.cluster.other(old)
    old.paused = new.paused = True
    append = lab.append("s")
    lab.settle()
    lab.push(lab.cluster.elect(lab.cluster.partition_of("s"), new))
    lab.settle()
    batch = _last_batch(old, AppendBatch)

    reported = AppendsDone(batch.partition, batch.session, batch.epoch, [[2, int(Code.SESSION_UNKNOWN), "unknown"]], 0)
    lab.push([(old, lab.routes[old.address], [_encode(reported)])])
    lab.settle()
    lab.resume(new)
    lab.run(append)

    assert append.result.version == 2


def test_a_node_that_forgot_the_connection_is_greeted_and_everything_sent_again(lab: Any) -> None:
    lab.run(lab.append("s"))
    lab.leading().clients.clear()

    appends = [lab.append("s") for _ in range(3)]
    lab.run(*appends)

    assert [append.result.version for append in appends] == [2, 3, 4]


def test_a_call_that_expects_a_version_and_times_out_releases_its_number(lab: Any) -> None:
    lab.run(lab.append("s"))
    leader = lab.leading()
    lab.lossy.add(leader.address)
    lost = lab.append("s", expected=1, timeout=0.1)
    lab.run(lost)
    lab.lossy.clear()

    lab.run(lab.append("s"))

    assert leader.appends()[-1].low == 3


def test_an_answer_outside_the_protocol_costs_the_connection_and_no_append(lab: Any) -> None:
    lab.run(lab.append("s"))
    leader = lab.leading()
    garbage = iter([[b"\xc1"], [_encode(HelloRequired("x"))[:2]]])
    leader.answer = lambda _, batch: [next(garbage)] if batch and leader.garbage.pop() else None
    leader.garbage = [False, True]

    append = lab.append("s")
    lab.run(append)

    assert append.result.version == 2
    assert lab.cluster.appended == 2


def test_a_closing_session_fails_each_append_with_its_known_outcome(lab: Any) -> None:
    lab.run(lab.append("s"))
    lab.leading().paused = True
    other = next(f"t{n}" for n in range(99) if lab.leading(f"t{n}") is not lab.leading())
    lab.crash(lab.leading(other))
    sent, waiting = lab.append("s"), lab.append(other)
    lab.settle()

    lab.core.abandon()
    lab.settle()

    assert isinstance(sent.error, OutcomeUnknown)
    assert type(waiting.error) is Unavailable


def _encode(message: Any) -> bytes:
    return CLIENT_CODEC.encode(message)


def _last_batch(node: Any, kind: type[Any]) -> Any:
    decoded = [CLIENT_CODEC.decode(frames[0]) for _, frames in node.held]
    return [message for message in decoded if isinstance(message, kind)][-1]
