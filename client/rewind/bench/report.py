"""The output of findings: a table for people, one JSON object for programs."""

from collections.abc import Sequence
from typing import Any

from rich.console import Console
from rich.table import Table
from rich.text import Text

from rewind.bench.figures import Findings, Spread
from rewind.bench.steps import Step, highest_held
from rewind.cli.output import escape_text, result_table

SMALL = 100  # Smaller figures are shown with decimals.
TINY = 1


def as_json(found: Findings) -> dict[str, Any]:
    """Return the results for JSON. Histograms keep HdrHistogram's encoding, so that they can be merged later."""
    return {
        "workload": found.workload,
        "settings": dict(found.settings),
        "machine": found.machine,
        "warnings": list(found.warnings),
        "failures": dict(found.failures),
        "figures": {name: _spread(spread) for name, spread in found.spreads.items()},
        "latency_ms": {kind: histogram.quantiles_ms() for kind, histogram in found.latencies.items()},
        "histograms": {kind: histogram.encoded() for kind, histogram in found.latencies.items()},
        "runs": [dict(run) for run in found.runs],
        "leaders": {name: each._asdict() for name, each in found.leaders.items()},
        "timeline": [point._asdict() for point in found.timeline],
    }


def steps_as_json(steps: Sequence[Step]) -> dict[str, Any]:
    """Return the fields that steps of load add."""
    best = highest_held(steps)
    return {
        "highest_rate": best and best.rate,
        "steps": [
            {"rate": step.rate, "reached": step.reached, "p99_ms": step.p99_ms, "held": not step.objection}
            | {"objection": step.objection, **as_json(step.found)}
            for step in steps
        ],
    }


def _spread(spread: Spread) -> dict[str, float]:
    return {"median": spread.median, "lowest": spread.lowest, "highest": spread.highest}


def show(found: Findings, console: Console) -> None:
    """Print findings for people."""
    plain = not console.is_terminal
    summary = ", ".join(f"{name} {value}" for name, value in found.settings.items() if value is not None)
    console.print(Text(escape_text(f"{found.workload}: {summary}")))
    console.print()
    figures = [(name, each.median, each.lowest, each.highest) for name, each in found.spreads.items()]
    console.print(_table(("FIGURE", f"MEDIAN OF {len(found.runs)}", "LOWEST", "HIGHEST"), figures, plain=plain))
    if leaders := [(name, len(each.partitions), each.rate, each.p99_ms) for name, each in found.leaders.items()]:
        console.print()
        console.print(_table(("LEADER", "PARTITIONS", "A SECOND", "P99, MS"), leaders, plain=plain))
        console.print()
    for kind, histogram in found.latencies.items():
        quantiles = ", ".join(f"{name} {format_figure(value)}" for name, value in histogram.quantiles_ms().items())
        console.print(Text(f"{kind}, all runs together, ms: {quantiles or 'none'}"))
    for name, count in found.failures.items():
        console.print(Text(escape_text(f"{name}: {count:,}"), style="" if plain else "bold red"))
    for warning in found.warnings:
        console.print(Text(escape_text(f"attention: {warning}"), style="" if plain else "bold yellow"))


def show_steps(steps: Sequence[Step], console: Console) -> None:
    """Print a row for each rate, and the highest that held."""
    rows = [(s.rate, s.reached, s.p99_ms, f"no: {s.objection}" if s.objection else "yes") for s in steps]
    console.print()
    console.print(_table(("RATE", "REACHED", "P99, MS", "HELD"), rows, plain=not console.is_terminal))
    best = highest_held(steps)
    console.print(Text(f"the highest rate that held: {format_figure(best.rate)} a second" if best else "no rate held"))


def _table(columns: Sequence[str], rows: Sequence[Sequence[str | float | None]], *, plain: bool) -> Table:
    table = result_table(plain=plain)
    for column, first in zip(columns, rows[0], strict=True):
        table.add_column(column, justify="left" if isinstance(first, str) else "right", overflow="fold")
    for row in rows:
        table.add_row(*map(_cell, row))
    return table


def _cell(value: str | float | None) -> Text:
    if value is None:
        return Text("-")
    return Text(escape_text(value) if isinstance(value, str) else format_figure(value))


def format_figure(value: float) -> str:
    """Format a figure with as many decimals as are meaningful."""
    if value == int(value) or abs(value) >= SMALL:
        return f"{value:,.0f}"
    return f"{value:.2f}" if abs(value) >= TINY else f"{value:.3f}"
