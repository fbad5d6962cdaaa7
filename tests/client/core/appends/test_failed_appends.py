"""Errors of failed appends: definitely not written, with the reason, or outcome unknown."""

from typing import Any

import pytest

from rewind.core.appends.append import ANSWER_US
from rewind.errors import (
    OutcomeUnknown,
    Overloaded,
    StorageFull,
    Unavailable,
)
from rewind_cluster.protocol.client_messages import (
    Code,
    Failed,
    OpenSession,
)


def test_without_an_answer_the_outcome_is_unknown(lab: Any) -> None:
    lab.run(lab.append("s"))
    lab.lossy.update(node.address for node in lab.cluster.nodes)

    append = lab.append("s", timeout=1.0)
    lab.run(append)

    assert isinstance(append.error, OutcomeUnknown)
    assert "with ANY they could be written twice" in str(append.error)
    assert lab.cluster.appended == 2


@pytest.mark.parametrize(
    ("code", "error"),
    [
        (Code.OVERLOADED, Overloaded),
        (Code.STORAGE_FULL, StorageFull),
        (Code.NOT_READY, Unavailable),
        (Code.CONTEXT_LAGGING, Unavailable),
        (Code.DEADLINE_PAST, Unavailable),
    ],
)
def test_where_every_attempt_was_refused_the_failure_is_definite(lab: Any, code: Code, error: type[Exception]) -> None:
    lab.run(lab.append("s"))
    lab.leading().refuse = lambda _: code

    append = lab.append("s", timeout=1.0)
    lab.run(append)

    assert type(append.error) is error
    assert lab.cluster.appended == 1


def test_appends_that_a_former_leader_refused_say_why_the_new_one_takes_none(lab: Any) -> None:
    lab.run(lab.append("s"))
    new = lab.cluster.other(lab.leading())
    lab.cluster.elect(lab.cluster.partition_of("s"), new)  # without notifying the client
    new.refuse = lambda _: Code.STORAGE_FULL

    appends = [lab.append("s", timeout=1.0) for _ in range(3)]
    lab.run(*appends)

    assert [type(append.error) for append in appends] == [StorageFull] * 3


def test_why_a_leader_refused_is_reported_though_it_leads_no_more(lab: Any) -> None:
    lab.run(lab.append("s"))
    codes = iter([Code.STORAGE_FULL])
    lab.leading().refuse = lambda _: next(codes, Code.NOT_LEADER)

    appends = [lab.append("s", timeout=1.0) for _ in range(3)]
    lab.run(*appends)

    assert [type(append.error) for append in appends] == [StorageFull] * 3


def test_why_an_append_was_refused_is_reported_though_its_last_attempt_came_too_late(lab: Any) -> None:
    lab.run(lab.append("s"))
    codes = iter([Code.STORAGE_FULL])
    lab.leading().refuse = lambda _: next(codes, Code.DEADLINE_PAST)

    append = lab.append("s", timeout=1.0)
    lab.run(append)

    assert type(append.error) is StorageFull


def test_a_refused_append_is_not_sent_again_when_no_answer_may_come_in_time(lab: Any) -> None:
    lab.run(lab.append("s"))
    sent_us: list[int] = []
    lab.leading().refuse = lambda _: sent_us.append(lab.now_us) or Code.STORAGE_FULL

    for _ in range(20):
        append = lab.append("s", timeout=0.6)
        lab.run(append)

        assert type(append.error) is StorageFull
        assert append.deadline_us - sent_us[-1] >= ANSWER_US


def test_why_others_were_refused_before_is_not_reported_for_an_append_that_finds_no_leader(lab: Any) -> None:
    lab.run(lab.append("s"))
    leader = lab.leading()
    leader.refuse = lambda _: Code.STORAGE_FULL
    lab.run(lab.append("s", timeout=1.0))
    lab.crash(leader)

    append = lab.append("s", timeout=1.0)
    lab.run(append)

    assert type(append.error) is Unavailable


def test_an_append_says_that_its_partition_had_no_leader_where_the_nodes_last_said_so(lab: Any) -> None:
    lab.run(lab.append("s"))
    lab.leading().refuse = lambda _: Code.NOT_LEADER  # and the node names nobody else

    append = lab.append("s", timeout=1.0)
    lab.run(append)

    assert type(append.error) is Unavailable
    assert "knows of no leader: a majority of its replicas must be up" in str(append.error)


def test_one_in_doubt_attempt_makes_the_outcome_unknown_however_many_were_refused(lab: Any) -> None:
    lab.run(lab.append("s"))
    leader = lab.leading()
    lab.lossy.add(leader.address)
    append = lab.append("s", timeout=1.0)
    lab.settle()
    lab.lossy.clear()
    leader.refuse = lambda _: Code.OVERLOADED

    lab.drop(leader)
    lab.run(append)

    assert isinstance(append.error, OutcomeUnknown)


def test_an_append_that_was_answered_open_stays_open(lab: Any) -> None:
    lab.run(lab.append("s"))
    codes = iter([Code.OPEN])
    lab.leading().refuse = lambda _: next(codes, Code.OVERLOADED)

    append = lab.append("s", timeout=1.0)
    lab.run(append)

    assert isinstance(append.error, OutcomeUnknown)


def test_without_a_leader_an_append_is_surely_not_written(lab: Any) -> None:
    leader = lab.leading()
    lab.crash(leader)

    append = lab.append("s", timeout=1.0)
    lab.run(append)

    assert type(append.error) is Unavailable
    assert f"no leader of partition {append.partition} is within reach; {leader.address}: " in str(append.error)


def test_a_session_that_cannot_be_opened_for_want_of_space_is_reported_as_such(lab: Any) -> None:
    refuse = Failed
    lab.leading().answer = lambda message, _: (
        [refuse(message.request, Code.STORAGE_FULL, "disk space is below the reserve", "", 0)]
        if isinstance(message, OpenSession)
        else None
    )

    append = lab.append("s", timeout=1.0)
    lab.run(append)

    assert type(append.error) is StorageFull
