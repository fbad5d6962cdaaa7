"""The verdict on a rate, and the figures over time and by leader."""

from queue import SimpleQueue
from time import monotonic

import pytest

from rewind.bench import timeline
from rewind.bench.figures import NO_ONE_LEADER, MeasuredRun, findings_of
from rewind.bench.latencies import Latencies
from rewind.bench.nodes import Usage
from rewind.bench.steps import judge
from rewind.bench.tasks import TaskResult
from rewind.bench.timeline import Interval, Point, Recorder, Timeline


def one_second(done, leaders=None, **more):
    """Return a run whose appends have each taken a millisecond."""
    latencies = {"append": Latencies([[(1000, done)]]).histogram().encoded()} if done else {}
    result = TaskResult(0.0, 1.0, 0.1, 1, 1, {"append": done}, {"append": done}, latencies, **more)
    return MeasuredRun([result], Usage(), Usage(), leaders=leaders or {})


def findings(*runs):
    return findings_of("append", {}, "", [], runs)


@pytest.mark.parametrize(
    ("done", "more", "p99_ms", "planned", "objection"),
    [
        (99, {"failures": {"Unavailable": 1}}, 5, 1, "1 Unavailable"),
        (99, {"not_begun": 1}, 5, 1, "1 not begun in time"),
        (90, {}, None, 1, "the rate was not reached"),
        (100, {}, 0.9, 1, "p99 is over 0.9 ms"),
        (100, {}, 5, 2, "only 1 of 2 runs have finished"),
        (100, {}, 1, 1, ""),
    ],
)
def test_a_rate_holds_only_if_it_is_reached_in_time_and_without_failures(done, more, p99_ms, planned, objection):
    run = one_second(done, **more)

    assert judge(100, p99_ms, planned, [run], findings(run)).objection == objection


def test_a_run_without_a_success_has_the_rate_0():
    dead = one_second(0, failures={"Unavailable": 5})

    assert findings(one_second(100), dead, dead).spreads["appends a second"].median == 0
    assert findings(dead).spreads["appends a second"].highest == 0


def test_each_leader_has_its_row_even_without_an_answer():
    by_partition = {"1": [(1000, 98)], "2": [(5000, 1), (9000, 1)], "4": [(2000, 3)]}

    found = findings(one_second(103, {1: "a", 2: "a", 3: "b"}, by_partition=by_partition))

    assert found.leaders == {"a": ([1, 2], 100, 5), "b": ([3], 0, None), NO_ONE_LEADER: ([4], 3, 2)}


def test_the_intervals_of_all_processes_make_one_line():
    lines = []
    points = Timeline(lines.append)

    points.add([Interval(10, 12, [(1000, 30)], 0), Interval(10, 12, [(7000, 10)], 1)])
    points.add([Interval(12, 14, [], 5)])
    points.add([Interval(14, 14.001, [(1000, 9)], 0)])

    assert points.points == [Point(0, 2, 20, 7, 1), Point(0, 4, 0, None, 5)]
    assert lines == ["   2.0 s: 20 a second, p99 7.0 ms, 1 failed", "   4.0 s: 0 a second, no answer, 5 failed"]


def test_intervals_are_reported_while_the_load_is_blocked(monkeypatch):
    monkeypatch.setattr(timeline, "INTERVAL_S", 0.001)
    recorder, sent = Recorder(int), SimpleQueue()
    recorder.succeeded("3", 0.002)
    recorder.failed()

    with recorder.reporting(monotonic(), sent.put):
        assert [sent.get()[2:] for _ in range(2)] == [([(2000, 1)], 1), ([], 0)]


@pytest.mark.parametrize(("held_back", "is_warned"), [(1, False), (2, True)])
def test_rows_by_leader_get_a_warning_if_the_shared_window_was_full(held_back, is_warned):
    by_partition = {"1": [(1000, 50)], "2": [(1000, 50)]}

    found = findings(one_second(100, {1: "a", 2: "b"}, by_partition=by_partition, held_back=held_back))

    assert any("--in-flight" in line for line in found.warnings) == is_warned
