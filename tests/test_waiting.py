"""`until` and `until_async`, with which the other tests wait on the real clock."""

import asyncio
from types import SimpleNamespace

import pytest
import waiting
from waiting import until, until_async


@pytest.fixture
def pauses(monkeypatch):
    """Return the list of all pauses, on a clock that only those pauses advance."""
    taken = []
    monkeypatch.setattr(waiting, "time", SimpleNamespace(sleep=taken.append, monotonic=lambda: sum(taken)))
    return taken


def test_a_wait_returns_the_first_true_result(pauses):
    results = iter([None, 0, "first", "second"])

    assert until(lambda: next(results), poll_s=2) == "first"
    assert pauses == [2, 2]


def test_a_wait_backs_off_and_fails_at_its_limit_with_the_source_of_its_condition(pauses):
    with pytest.raises(AssertionError, match=r"after 5 s .*lambda: sum\(pauses\) > 6"):
        until(lambda: sum(pauses) > 6, limit_s=5)

    assert sum(pauses[:-1]) < 5 <= sum(pauses)
    assert (pauses[0], pauses[-1]) == (waiting.POLL_S, waiting.POLL_MAX_S)


def test_a_description_can_report_the_last_state(pauses):
    with pytest.raises(AssertionError, match=r"until 9 pauses, not 3$"):
        until(lambda: len(pauses) == 9, lambda: f"9 pauses, not {len(pauses)}", limit_s=3, poll_s=1)


def test_a_condition_without_source_is_named():
    with pytest.raises(AssertionError, match="<class 'bool'>"):
        until(bool, limit_s=0)


def test_meanwhile_runs_instead_of_each_pause(pauses):
    work = [1, 2, 3]

    until(lambda: not work, meanwhile=work.pop)

    assert (work, pauses) == ([], [])


@pytest.mark.asyncio
async def test_an_async_wait_lets_the_loop_run_and_has_a_limit():
    done = []
    asyncio.get_running_loop().call_soon(done.append, 1)

    assert await until_async(lambda: done) == [1]
    with pytest.raises(AssertionError, match=r"until the list is empty$"):
        await until_async(lambda: not done, "the list is empty", limit_s=0)
