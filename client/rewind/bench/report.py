"""The output of findings: a table for people, one JSON object for programs."""

from collections.abc import Mapping
from typing import Any

from rich.console import Console
from rich.table import Table
from rich.text import Text

from rewind.bench.figures import Findings, Spread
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
    }


def _spread(spread: Spread) -> dict[str, float]:
    return {"median": spread.median, "lowest": spread.lowest, "highest": spread.highest}


def show(found: Findings, console: Console) -> None:
    """Print findings for people."""
    plain = not console.is_terminal
    summary = ", ".join(f"{name} {value}" for name, value in found.settings.items() if value is not None)
    console.print(Text(escape_text(f"{found.workload}: {summary}")))
    console.print()
    console.print(_table(found.spreads, len(found.runs), plain=plain))
    for kind, histogram in found.latencies.items():
        quantiles = ", ".join(f"{name} {format_figure(value)}" for name, value in histogram.quantiles_ms().items())
        console.print(Text(f"{kind}, all runs together, ms: {quantiles or 'none'}"))
    for name, count in found.failures.items():
        console.print(Text(escape_text(f"{name}: {count:,}"), style="" if plain else "bold red"))
    for warning in found.warnings:
        console.print(Text(escape_text(f"attention: {warning}"), style="" if plain else "bold yellow"))


def _table(spreads: Mapping[str, Spread], runs: int, *, plain: bool) -> Table:
    table = result_table(plain=plain)
    table.add_column("FIGURE", overflow="fold")
    for column in (f"MEDIAN OF {runs}", "LOWEST", "HIGHEST"):
        table.add_column(column, justify="right")
    for name, spread in spreads.items():
        table.add_row(
            Text(escape_text(name)),
            format_figure(spread.median),
            format_figure(spread.lowest),
            format_figure(spread.highest),
        )
    return table


def format_figure(value: float) -> str:
    """Format a figure with as many decimals as are meaningful."""
    if value == int(value) or abs(value) >= SMALL:
        return f"{value:,.0f}"
    return f"{value:.2f}" if abs(value) >= TINY else f"{value:.3f}"
