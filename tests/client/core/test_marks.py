"""The packing of appends with marks into runs."""

from typing import Any

from rewind import ANY, NewEvent
from rewind.core.append import runs_of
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
