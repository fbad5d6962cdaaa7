"""What the commands that change the cluster share: they print what follows, and with `--wait` how far it is.

The plan is the result, on stdout. Progress goes to stderr: to a terminal as it is, elsewhere now and then.
"""

import time
from collections.abc import Callable
from functools import wraps
from typing import Any

import click
from rich.console import Group
from rich.live import Live
from rich.text import Text

from rewind.cli.cluster_operator import ClusterOperator, Operation, OperationPlan, Status
from rewind.cli.options import Options, pass_options, print_json
from rewind.cli.output import shown_text
from rewind.cli.terminal import EscapingConsole
from rewind.errors import RewindError

LOOK_S = 1.0
TOLD_S = 10.0  # between lines of progress where they add up, as in a file
EXIT_INTERRUPTED = 130  # as the program ends for Ctrl-C anywhere else

Until = Callable[[Status], bool]


def operation(command: Callable[..., Any]) -> Callable[..., Any]:
    """Give a command the options of all that change the cluster, and the `Options` first."""

    @click.option("--dry-run", is_flag=True, help="Only say what would follow.")
    @click.option("--wait", is_flag=True, help="Show how far it is until it is done. Ctrl-C ends that, not the work.")
    @pass_options
    @wraps(command)
    def with_options(*given: Any, **named: Any) -> Any:
        return command(*given, **named)

    return with_options


def operate(options: Options, asked: Operation, until: Until, *, dry_run: bool, wait: bool) -> int:
    """Have an operation begin, say what follows, and wait for it if asked to; return the exit code.

    `until`: whether it is done, by a status that knows of it.
    """
    with ClusterOperator(options.target) as operator:
        plan = operator.operate(asked, dry_run=dry_run)
        _print_plan(options, asked, plan, dry_run=dry_run, hint=not (dry_run or wait))
        return _wait(operator, plan.result["map_index"], until) if wait and not dry_run else 0


def _print_plan(options: Options, asked: Operation, plan: OperationPlan, *, dry_run: bool, hint: bool) -> None:
    if options.as_json:
        print_json({"operation": asked.verb, **asked.arguments, "dry_run": dry_run, "lines": plan.lines, **plan.result})
        return
    for line in plan.lines:
        click.echo(_sentence(line, plan.result.get("leaders", {}).values()))
    if hint and plan.result.get("moves"):
        click.echo("`rewind status` shows how far it is.")


def _sentence(line: str, names: Any) -> str:
    """Return a line of a plan as a sentence; one that begins with a node's name leaves that as it is."""
    shown = shown_text(line)
    return f"{shown if line.split(' ', maxsplit=1)[0] in names else shown[:1].upper() + shown[1:]}."


def _wait(operator: ClusterOperator, map_index: int, until: Until) -> int:
    """Show what is under way until a status that knows the map at `map_index` says that it is done."""
    console = EscapingConsole(stderr=True)
    try:
        with Live(console=console, auto_refresh=False, transient=True) as live:
            told_s = time.monotonic()
            while True:
                found = _status(operator)
                if found is not None and found["map_index"] >= map_index:
                    if until(found):
                        break
                    lines = [Text(shown_text(f"work: {line}")) for line in found["work"]]
                    if console.is_terminal:
                        live.update(Group(*lines), refresh=True)
                    elif lines and time.monotonic() - told_s >= TOLD_S:
                        told_s = time.monotonic()
                        console.print(*lines, sep="\n", soft_wrap=True)
                time.sleep(LOOK_S)
    except KeyboardInterrupt:
        click.echo("The work goes on: `rewind status` shows how far it is.", err=True)
        return EXIT_INTERRUPTED
    click.echo("Done.", err=True)
    return 0


def _status(operator: ClusterOperator) -> Status | None:
    """Return a status, None where no node answers at the moment: the work goes on without this program."""
    try:
        return dict(operator.status())
    except RewindError as error:
        if not error.retriable:
            raise
        return None
