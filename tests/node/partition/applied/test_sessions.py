"""The session table: which answers it remembers for retries."""

from random import Random

from rewind_node.partition.applied import sessions
from rewind_node.partition.applied.sessions import SessionTable
from rewind_node.storage.log.store import SessionRun

SESSION = 1


def complete(table: SessionTable, first: int, count: int, low: int) -> SessionRun:
    run = SessionRun(SESSION, first, count, len(table.find(SESSION).runs) + 1, 0, low, [])
    assert table.complete(run) is run
    return run


def test_a_retry_finds_a_run_that_was_settled_after_an_earlier_retry() -> None:
    table = SessionTable()
    table.opened(SESSION)
    session = table.find(SESSION)
    second = complete(table, 3, 2, low=1)
    assert [session.find(number) for number in (2, 3, 4, 5)] == [None, second, second, None]

    first, third = complete(table, 1, 2, low=1), complete(table, 5, 1, low=1)

    assert [session.find(number) for number in range(1, 7)] == [first, first, second, second, third, None]


def test_a_run_is_forgotten_only_when_all_its_numbers_are_below_the_low_water_mark() -> None:
    table = SessionTable()
    table.opened(SESSION)
    complete(table, 1, 2, low=1)
    straddling = complete(table, 3, 2, low=1)

    newest = complete(table, 5, 1, low=4)

    assert [table.find(SESSION).find(number) for number in range(2, 6)] == [None, None, straddling, newest]
    assert table.take_rows() == ([straddling, newest], [])


def test_checkpoints_leave_exactly_the_remembered_runs_in_the_store(monkeypatch) -> None:
    monkeypatch.setattr(sessions, "SESSIONS_MAX", 3)
    random, table, stored = Random(1), SessionTable(), {}
    table.opened(1)
    for index in range(2, 2000):
        number, session = random.choice(table.items())
        if random.random() < 0.1:
            table.opened(index)
        else:
            first = session.last + 1
            table.complete(
                SessionRun(number, first, random.randint(1, 3), index, 0, random.randint(session.low, first), [])
            )
        if random.random() < 0.2:
            put, deleted = table.take_rows()
            stored |= {(run.session, run.first_sequence): run for run in put}
            for key in deleted:
                del stored[key]

            assert [run for _, run in sorted(stored.items())] == table.rows()
        if random.random() < 0.01:  # A restart follows a checkpoint here, so that no entry is to be applied again.
            table = SessionTable(table.rows())
            stored = {(run.session, run.first_sequence): run for run in table.rows()}
