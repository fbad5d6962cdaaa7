"""Charts of what was found."""

from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path

import pytest

from rewind.bench import chart
from rewind.bench.figures import Findings, spreads_of, totals
from rewind.bench.latencies import Histogram, Latencies
from rewind.bench.steps import Step
from rewind.bench.timeline import Point


def findings(per_run: list[dict[str, Histogram]], runs: list[Mapping[str, float]]) -> Findings:
    return Findings("append", {}, "quiet", [], runs, spreads_of(runs), totals(per_run), per_run, {})


def histogram(*milliseconds: float) -> Histogram:
    latencies = Latencies()
    for each in milliseconds:
        latencies.add(each / 1000)
    return latencies.histogram()


@pytest.mark.parametrize(
    "found",
    [
        findings([{"append": histogram(1, 2, 3)}, {"append": histogram(1, 9)}], [{"appends a second": 5.0}] * 2),
        findings([{"write gap": histogram(90)}], [{"write gap, longest, ms": 90.0}]),
        findings([{}, {}], [{"read events a second": 5.0}] * 2),
        findings([{"append": histogram()}], [{"seconds": 1.0}]),  # nothing was acknowledged
    ],
)
def test_whatever_was_found_can_be_drawn(found: Findings, tmp_path: Path) -> None:
    chart.draw(found, tmp_path / "chart.png")
    chart.draw(found, tmp_path / "chart.svg")

    assert (tmp_path / "chart.png").read_bytes().startswith(b"\x89PNG")
    assert "<svg" in (tmp_path / "chart.svg").read_text()


def test_a_curve_ends_with_the_longest() -> None:
    nines, latencies_ms = chart._curve(histogram(*range(1, 101)))

    assert latencies_ms[0] == pytest.approx(1, rel=0.01)
    assert latencies_ms[-1] == pytest.approx(100, rel=0.01)
    assert nines[-1] == pytest.approx(2)


def test_a_chart_of_steps_names_each_and_the_one_whose_figures_it_shows(tmp_path: Path) -> None:
    found = replace(findings([{"append": histogram(1, 2)}], [{"appends a second": 5.0}]), settings={"rate": 100})
    points = [Point(1, 2.0, 100, 1.0, 0), Point(2, 4.0, 150, 9.0, 0)]
    steps = [
        Step(100, 100, 1.0, "", replace(found, timeline=points[:1])),
        Step(200, 150, 9.0, "the rate was not reached", replace(found, timeline=points[1:])),
    ]

    chart.draw(replace(found, timeline=points), tmp_path / "chart.svg", steps)

    drawn = (tmp_path / "chart.svg").read_text()
    assert all(text in drawn for text in ("runs at 100 a second", "- 100 a second -", "200 a second: not held"))
