"""The chart of a benchmark's results: latency by quantile, each run's rates, and rate and p99 over time."""

import math
from collections.abc import Mapping, Sequence
from itertools import groupby
from pathlib import Path
from typing import TYPE_CHECKING, BinaryIO

from matplotlib.backends.backend_agg import FigureCanvasAgg
from matplotlib.figure import Figure
from matplotlib.ticker import FuncFormatter, LogLocator, NullFormatter

from rewind.bench.figures import RATE, Findings
from rewind.bench.fleet import BenchError
from rewind.bench.latencies import Histogram
from rewind.bench.steps import Step
from rewind.bench.timeline import Point

if TYPE_CHECKING:
    from matplotlib.axes import Axes

STANDARD_OUTPUT = Path("-")
SUFFIXES = (".png", ".svg")
WIDTH_INCHES, ROW_INCHES = 11.0, 4.0
DPI = 120
NINES_MAX = 5.0  # The x axis counts the nines in a quantile: 1 is 90 %, 2 is 99 %, and 5 is 99.999 %.
POINTS = 200
LABELS_MAX = 20  # At most this many bars get their run's number as a label.
TICKS = {0.0: "0 %", 1.0: "90 %", 2.0: "99 %", 3.0: "99.9 %", 4.0: "99.99 %", 5.0: "99.999 %"}
AXIS_WORDS = {"failover": ("round", "write gaps")}  # A workload's own axis words for "run" and "operations".
COLOURS = ("#1f6f8b", "#c8553d", "#588157", "#7b5ea7", "#b08900")


def check_path(path: Path) -> None:
    """Raise `BenchError` if no chart can be written to `path`. It is checked before the benchmark starts."""
    if path.suffix.lower() not in SUFFIXES:
        raise BenchError(f"the chart {path} is neither a .png nor an .svg; give it one of these endings")
    if not path.absolute().parent.is_dir():
        raise BenchError(f"the chart {path} has no directory to be written to; create {path.absolute().parent}")


def draw(found: Findings, target: Path | BinaryIO, steps: Sequence[Step] = ()) -> None:
    """Write the chart, to a stream as SVG. With `steps`, `found` has the figures of one, and the timeline of all."""
    rows = 2 if found.timeline else 1
    figure = Figure(figsize=(WIDTH_INCHES, rows * ROW_INCHES), dpi=DPI, layout="constrained")
    FigureCanvasAgg(figure)
    timed = {kind: histogram for kind, histogram in found.latencies.items() if histogram.count}
    run, operations_word = AXIS_WORDS.get(found.workload, ("run", "operations"))
    grid = figure.add_gridspec(rows, 2 if timed else 1)
    if timed:
        left = figure.add_subplot(grid[0, 0])
        _draw_latencies(left, timed, found.per_run)
        left.set_xlabel(f"share of {operations_word}")
    _draw_bars(figure.add_subplot(grid[0, -1]), _bars(found), run)
    if found.timeline:
        over_time = figure.add_subplot(grid[1, :])
        _draw_timeline(over_time, found.timeline)
        _label_steps(over_time, steps)
    shown = f": latencies and runs at {found.settings['rate']:,g} a second, and all steps over time" if steps else ""
    figure.suptitle(f"rewind bench {found.workload}{shown}")
    settings = ", ".join(f"{name} {value}" for name, value in found.settings.items() if value is not None)
    figure.supxlabel(settings, fontsize="small", color="#666666", wrap=True)
    figure.savefig(target, format=None if isinstance(target, Path) else "svg")


def _bars(found: Findings) -> dict[str, list[float]]:
    """Return the figures that get a bar for each run: the rates, or the first figure if there are none."""
    names = [name for name in found.spreads if name.endswith(RATE)] or list(found.spreads)[:1]
    return {name: [run[name] for run in found.runs] for name in names}


def _draw_latencies(axes: "Axes", timed: Mapping[str, Histogram], per_run: Sequence[Mapping[str, Histogram]]) -> None:
    for (kind, histogram), colour in zip(timed.items(), _colours(len(timed)), strict=True):
        for run in per_run:
            if kind in run and run[kind].count:
                axes.plot(*_curve(run[kind]), color=colour, alpha=0.3, linewidth=1)
        axes.plot(*_curve(histogram), color=colour, linewidth=2, label=f"{kind} (thin: single runs)")
    axes.set_yscale("log")
    axes.yaxis.set_major_locator(LogLocator(subs=(1, 2, 5)))
    axes.yaxis.set_major_formatter(FuncFormatter(lambda value, _: f"{value:g}"))
    axes.yaxis.set_minor_formatter(NullFormatter())
    axes.set_xticks(list(TICKS), list(TICKS.values()))
    # A sample of n latencies resolves log10(n) nines. The axis ends one nine beyond the largest sample.
    axes.set_xlim(0.0, min(NINES_MAX, math.log10(10 * max(2, *(each.count for each in timed.values())))))
    axes.set_ylabel("ms")
    axes.grid(visible=True, which="both", alpha=0.25)
    axes.legend()


def _curve(histogram: Histogram) -> tuple[list[float], list[float]]:
    """Return the latency curve by number of nines, as far as the sample size allows. It ends at the maximum."""
    furthest = min(NINES_MAX, math.log10(max(histogram.count, 1)))
    nines = [furthest * point / POINTS for point in range(POINTS + 1)]
    return nines, [histogram.quantile_ms(100 * (1 - 10**-each)) for each in nines[:-1]] + [histogram.quantile_ms(100)]


def _draw_bars(axes: "Axes", bars: dict[str, list[float]], run: str) -> None:
    # The bars of one run stand side by side, and together fill 0.8 of the distance to the next run.
    width = 0.8 / len(bars)
    for column, ((name, values), colour) in enumerate(zip(bars.items(), _colours(len(bars)), strict=True)):
        at = [number + column * width for number in range(len(values))]
        drawn = axes.bar(at, values, width * 0.95, color=colour, label=name)
        axes.bar_label(drawn, [f"{value:,.0f}" for value in values], padding=2, fontsize="small")
    runs = len(next(iter(bars.values())))
    labelled = range(0, runs, math.ceil(runs / LABELS_MAX))
    axes.set_xticks([number + 0.4 - width / 2 for number in labelled], [f"{number + 1}" for number in labelled])
    axes.set_xlabel(run)
    axes.margins(y=0.15)
    axes.legend(loc="lower center", bbox_to_anchor=(0.5, 1.0), ncols=len(bars), frameon=False)


def _draw_timeline(rates: "Axes", timeline: Sequence[Point]) -> None:
    latencies = rates.twinx()
    for _, run in groupby(timeline, lambda point: point.run):
        points = list(run)
        times = [point.seconds for point in points]
        rates.plot(times, [point.rate for point in points], ".-", color=COLOURS[0])
        latencies.plot(times, [point.p99_ms or math.nan for point in points], ".--", color=COLOURS[1])
    if failed := [(point.seconds, point.rate) for point in timeline if point.failures]:
        rates.plot(*zip(*failed, strict=True), "x", color="black", markersize=9, clip_on=False, label="failures")
        rates.legend()
    for axes, label, colour in (rates, f"operations {RATE}", COLOURS[0]), (latencies, "p99, ms (dashed)", COLOURS[1]):
        axes.set_ylabel(label, color=colour)
        axes.set_ylim(0, 1.1 * axes.get_ylim()[1])
    rates.set_xlabel("seconds")
    rates.set_xlim(left=0)
    rates.grid(visible=True, alpha=0.25)


def _label_steps(axes: "Axes", steps: Sequence[Step]) -> None:
    """Name each step above its part of the time axis, and shade those that did not hold."""
    began_s = 0.0
    for step in steps:
        if points := step.found.timeline:
            ended_s, label = points[-1].seconds, f"{step.rate:,g} a second{': not held' if step.objection else ''}"
            axes.axvspan(began_s, ended_s, facecolor="#f3e3df" if step.objection else "none", edgecolor="#999999")
            axes.text((began_s + ended_s) / 2, 1.02, label, transform=axes.get_xaxis_transform(), ha="center")
            began_s = ended_s


def _colours(count: int) -> list[str]:
    return [COLOURS[number % len(COLOURS)] for number in range(count)]
