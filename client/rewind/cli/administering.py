"""What `rewind user` and `rewind token` share: asking the cluster, and showing what it says."""

from collections.abc import Callable, Iterable, Sequence
from typing import Any

import click
from rich.text import Text

from rewind.cli.cluster_operator import ClusterOperator, Operation, Plan
from rewind.cli.options import Options, print_json
from rewind.cli.output import result_console, result_table, shown_text


def ask(options: Options, verb: str, *, dry_run: bool = False, **arguments: str) -> Plan:
    """Return the cluster's answer to an operation."""
    with ClusterOperator(options.target) as operator:
        return operator.operate(Operation(verb, arguments), dry_run=dry_run)


def rows_of(options: Options, verb: str) -> list[Any]:
    """Return one of the cluster's lists."""
    return list(ask(options, verb, dry_run=True).result["rows"])


def change(options: Options, verb: str, done: str, **arguments: str) -> None:
    """Have something changed, and say that it is `done`."""
    tell(options, ask(options, verb, dry_run=False, **arguments), done, operation=verb, **arguments)


def tell(options: Options, plan: Plan, done: str, **fields: str) -> None:
    """Say that something is done, and which nodes do not know of it yet; as JSON its `fields`."""
    if options.as_json:
        print_json({**fields, "away": plan.result["away"]})
        return
    click.echo(shown_text(done))
    for line in plan.lines:
        click.echo(shown_text(line), err=True)


def show(
    options: Options, rows: Iterable[Any], columns: Sequence[str], cells: Callable[[Any], Iterable[Sequence[str]]]
) -> None:
    """Print rows as JSON, or as a table in which each has the lines that `cells` makes of it."""
    if options.as_json:
        for row in rows:
            print_json(row)
        return
    table = result_table(plain=True)
    for column in columns:
        table.add_column(column, overflow="fold")
    for row in rows:
        for line in cells(row):
            table.add_row(*(Text(shown_text(cell)) for cell in line))
    result_console().print(table)
