"""The checker finds each broken promise of tracking marks and of deleted contexts, and passes what is right."""

import pytest
from histories.contexts import check_contexts
from histories.history import ContextDone, ContextEvent, History, MarkDone, Outcome
from histories.logs import StoredAppend, StoredEntry, StoredLog
from histories.marking import check_marks
from histories.violations import Kind

OK, FAILED, UNKNOWN = Outcome.OK, Outcome.FAILED, Outcome.UNKNOWN
OPENED, MAYBE_DELETED, DELETED, MISSING = ContextEvent


def entry(index: int, value: int, *events: str) -> StoredEntry:
    appends = tuple(StoredAppend("out", 1, 1, 0, (event,)) for event in events)
    return StoredEntry(index, 1, f"e{index}", 1, appends, marks=(("seen", value),) if value else ())


def mark(at: int, value: int, outcome: Outcome = OK, actual: int | None = None, event: str = "") -> MarkDone:
    return MarkDone(1, at, 1, 1, at * 10, at * 10 + 5, "seen", value, outcome, actual, event)


def context(at: int, number: int, event: ContextEvent) -> ContextDone:
    return ContextDone(1, at, number, 0, at * 10, at * 10 + 5, "tenant", event)


MARKS = {
    "a retry, a stale append and a read": (
        [entry(1, 3, "a"), entry(2, 4)],
        [mark(1, 3, UNKNOWN, event="a"), mark(2, 3, event="a"), mark(3, 2, FAILED, 3), mark(4, 4), mark(5, 0, OK, 4)],
        set(),
    ),
    "it falls": ([entry(1, 3), entry(2, 2)], [mark(1, 3), mark(2, 2)], {Kind.MARK}),
    "events without their mark": ([entry(1, 0, "a")], [mark(1, 3, UNKNOWN, event="a")], {Kind.TORN_BATCH}),
    "a mark without its events": ([entry(1, 3)], [mark(1, 3, UNKNOWN, event="a")], {Kind.PHANTOM}),
    "acknowledged and not logged": ([], [mark(1, 3)], {Kind.LOST_ACKNOWLEDGEMENT}),
    "acknowledged to two": ([entry(1, 3)], [mark(1, 3), mark(2, 3)], {Kind.DUPLICATE}),
    "refused and logged": ([entry(1, 3)], [mark(1, 3, FAILED)], {Kind.PHANTOM}),
    "stale though higher": ([entry(1, 3)], [mark(1, 3), mark(2, 4, FAILED, 3)], {Kind.FALSE_REFUSAL}),
    "read as never set": ([entry(1, 3)], [mark(1, 3), mark(2, 0, OK, 0)], {Kind.STALE_READ}),
    "read at a value that it never had": ([entry(1, 3)], [mark(1, 3), mark(2, 0, OK, 4)], {Kind.PHANTOM}),
}
CONTEXTS = {
    "deleted and created again": ([(2, OPENED), (2, MAYBE_DELETED), (2, DELETED), (2, MISSING), (3, OPENED)], False),
    "a deletion in doubt": ([(2, OPENED), (2, MAYBE_DELETED), (2, OPENED), (3, OPENED)], False),
    "missing without a deletion": ([(2, OPENED), (2, MISSING)], True),
    "back after its deletion": ([(2, OPENED), (2, DELETED), (2, OPENED)], True),
    "replaced without a deletion": ([(2, OPENED), (3, OPENED)], True),
}


@pytest.mark.parametrize(("final", "operations", "kinds"), MARKS.values(), ids=MARKS)
def test_marks_are_checked_against_the_log(
    final: list[StoredEntry], operations: list[MarkDone], kinds: set[Kind]
) -> None:
    assert {violation.kind for violation in check_marks(final, [], operations)} == kinds


@pytest.mark.parametrize(("applied", "value", "is_wrong"), [(1, 3, False), (2, 4, False), (2, 3, True)])
def test_a_replica_has_the_marks_of_the_entries_that_it_has_applied(applied: int, value: int, is_wrong: bool) -> None:
    final = [entry(1, 3), entry(2, 4)]
    replica = StoredLog("n1", 1, applied, final, marks={(1, "seen"): value})

    assert bool(list(check_marks(final, [replica], [mark(1, 3), mark(2, 4)]))) == is_wrong


@pytest.mark.parametrize(("steps", "is_wrong"), CONTEXTS.values(), ids=CONTEXTS)
def test_a_context_is_gone_exactly_if_it_was_deleted(steps: list[tuple[int, ContextEvent]], is_wrong: bool) -> None:
    operations = [context(at, *step) for at, step in enumerate(steps)]

    assert bool(list(check_contexts(operations))) == is_wrong


def test_operations_on_marks_and_contexts_survive_being_written_down() -> None:
    history = History(marks=[mark(1, 3, FAILED, 4, "a")], contexts=[context(2, 2, DELETED)])

    assert History.of_lines(history.lines()) == history
