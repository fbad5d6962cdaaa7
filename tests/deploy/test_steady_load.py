"""The maintenance benchmarks' shared code: the figures of a steady load by phase, and the check for disk space."""

from pathlib import Path

import pytest
from maintenance.steady_load import Slice, figures_between
from own_cluster import check_disk_space

from rewind.bench.fleet import BenchError
from rewind.bench.latencies import Latencies
from rewind.bench.tasks import TaskResult


def slice_at(middle_s: float, done: int, ms: float, not_begun: int = 0) -> Slice:
    latencies = Latencies()
    for _ in range(done):
        latencies.add(ms / 1000)
    outcome = TaskResult(
        began_s=middle_s - 0.5,
        ended_s=middle_s + 0.7,
        cpu_s=0.0,
        early_bytes=0,
        most_bytes=0,
        done={"append": done},
        events={"append": done},
        latencies={"append": latencies.histogram().encoded()},
        not_begun=not_begun,
    )
    return Slice(middle_s, outcome)


def test_a_second_counts_for_the_phase_in_which_its_middle_lies() -> None:
    slices = [slice_at(0.5, 100, 2.0), slice_at(1.5, 100, 4.0), slice_at(2.5, 60, 90.0, not_begun=40)]

    before, meanwhile = figures_between(slices, 0.0, 1.6), figures_between(slices, 1.6, 9.0)

    assert (before["seconds"], before["appends a second"], before["slowest second"]) == (2.0, 100.0, 100.0)
    assert before["append max, ms"] == pytest.approx(4.0, rel=0.01)
    assert (meanwhile["seconds"], meanwhile["appends a second"]) == (1.0, 60.0)
    assert meanwhile["failed or not begun in time"] == 40
    assert meanwhile["append p50, ms"] == pytest.approx(90.0, rel=0.01)


def test_the_rate_is_that_of_all_seconds_and_the_slowest_one_is_reported_too() -> None:
    slices = [slice_at(0.5, 100, 2.0), slice_at(1.5, 50, 2.0, not_begun=50)]

    figures = figures_between(slices, 0.0, 2.0)

    assert (figures["appends a second"], figures["slowest second"]) == (75.0, 50.0)


def test_a_phase_too_short_for_a_slice_has_no_figures() -> None:
    assert figures_between([slice_at(0.5, 100, 2.0)], 0.6, 0.9) == {}


def test_data_that_does_not_fit_on_the_disk_is_refused_with_what_to_do(tmp_path: Path) -> None:
    check_disk_space(tmp_path, 1000, "lower --bytes")

    with pytest.raises(BenchError, match="lower --bytes, or set TMPDIR"):
        check_disk_space(tmp_path, 1 << 60, "lower --bytes")
