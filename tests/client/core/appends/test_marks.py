"""The packing of appends with marks or a condition into runs."""

from typing import Any

from rewind import ANY, Condition, Match, NewEvent
from rewind.core.appends.append import runs_of
from rewind.core.appends.conditions import ConditionalAppend
from rewind_cluster.batches import pack_runs, unpack_runs


def test_an_append_with_marks_is_a_run_of_its_own(one: Any) -> None:
    part = ("s", NewEvent("T", b""), ANY)
    given = [([part], None), ([part, part], {"m": 1}), ([], {"m": 2}), ([part], None), ([part], {})]
    appends = [one.calls.append_many(parts, None, marks) for parts, marks in given]
    for number, append in enumerate(appends, 1):
        append.sequence = number

    runs = unpack_runs(pack_runs(runs_of(appends)))

    assert [([*run.sequences], run.marks) for run in runs] == [
        ([1], None),
        ([2], {"m": 1}),
        ([3], {"m": 2}),
        ([4, 5], None),
    ]


def test_an_append_with_a_condition_is_a_run_of_its_own(one: Any) -> None:
    condition = Condition(Match(), prefix="{k}")
    given = [None, condition, condition, None, None]
    appends = [one.calls.append("{k}", NewEvent("T", b""), ANY, None, condition=each) for each in given]
    appends = [
        next(ConditionalAppend(each, each.condition, None).steps) if each.condition else each for each in appends
    ]
    for number, append in enumerate(appends, 1):
        append.sequence = number

    runs = unpack_runs(pack_runs(runs_of(appends)))

    assert [(run.append_count, bool(run.condition)) for run in runs] == [(1, False), (1, True), (1, True), (2, False)]
