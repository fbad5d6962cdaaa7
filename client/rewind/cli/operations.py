"""Shared code of the commands that change the cluster: printing the plan and, with `--wait`, the progress.

The plan goes to stdout. Progress goes to stderr: live on a terminal, otherwise at intervals.
"""

import math
import time
from collections.abc import Callable
from typing import Any

import click
from rich.console import Group
from rich.live import Live
from rich.text import Text

from rewind.cli.catch_up import CatchUps
from rewind.cli.cluster_operator import ClusterOperator, Operation, OperationPlan, Status, cut_off_warning
from rewind.cli.options import Options, pass_options, print_json, wait_options
from rewind.cli.output import escape_text
from rewind.cli.terminal import EscapingConsole
from rewind.errors import RewindError

POLL_S = 1.0
CALL_S_MIN, CALL_S_MAX = 1.0, 10.0  # the timeout of one request for the status, in a wait that has a timeout
PROGRESS_S = 10.0  # the interval of progress lines when stderr is not a terminal
EXIT_INTERRUPTED = 130  # the program's usual exit code for Ctrl-C

Until = Callable[[Status], bool]  # It raises `RewindError` if the operation was cancelled.


def operation(command: Callable[..., Any]) -> Callable[..., Any]:
    """Add `--dry-run`, `--wait` and `--timeout` to a command, and pass it the `Options` first."""
    dry_run = click.option("--dry-run", is_flag=True, help="Print the plan and change nothing.")
    wait = wait_options("Show progress until it is done. Ctrl-C stops only the waiting.")
    return dry_run(wait(pass_options(command)))


def operate(options: Options, request: Operation, until: Until, *, dry_run: bool, wait_s: float | None) -> int:
    """Start an operation, print its plan, and wait for it if asked to. Return the exit code.

    `until` returns whether the operation is done. It is only given a status from after the operation's start.
    """
    with ClusterOperator(options.target) as operator:
        plan = operator.operate(request, dry_run=dry_run)
        _print_plan(options, request, plan, dry_run=dry_run, hint=not dry_run and wait_s is None)
        if dry_run or wait_s is None:
            return 0
        return _wait(operator, request, plan.result["map_index"], until, wait_s)


def listed_status(operator: ClusterOperator) -> Status:
    """Return the status for a command that lists a part of it, and warn if it is only a cut-off node's view."""
    status = operator.health()
    if status["cut_off"]:
        click.echo(escape_text(f"rewind: {cut_off_warning(status)}"), err=True)
    return status


def _print_plan(options: Options, request: Operation, plan: OperationPlan, *, dry_run: bool, hint: bool) -> None:
    if options.as_json:
        print_json(
            {"operation": request.verb, **request.arguments, "dry_run": dry_run, "lines": plan.lines, **plan.result}
        )
        return
    for line in plan.lines:
        click.echo(_sentence(line, plan.result.get("leaders", {}).values()))
    if hint and plan.result.get("moves"):
        click.echo("`rewind status` shows how far it is.")


def _sentence(line: str, names: Any) -> str:
    """Return a line of a plan with a full stop, and capitalised unless it begins with a node's name."""
    escaped = escape_text(line)
    return f"{escaped if line.split(' ', maxsplit=1)[0] in names else escaped[:1].upper() + escaped[1:]}."


def _wait(operator: ClusterOperator, request: Operation, map_index: int, until: Until, wait_s: float) -> int:
    """Show progress until a status satisfies `until`. Raise `RewindError` after `wait_s`.

    `map_index` is the version of the cluster's metadata that contains the operation. A status from a node with an older
    version does not show the operation yet, and is ignored.
    """
    console, catch_ups = EscapingConsole(stderr=True), CatchUps()
    try:
        with Live(console=console, auto_refresh=False, transient=True) as live:
            printed_s = time.monotonic()
            deadline_s = printed_s + wait_s
            while True:
                status = _status(operator, deadline_s - time.monotonic())
                if status is not None and status["map_index"] >= map_index:
                    if not status["cut_off"] and until(status):  # Such a node sees no leaders, wherever they are.
                        break
                    catch_ups.observe(status, time.monotonic())
                    lines = [Text(escape_text(f"work: {line}")) for line in status["work"]]
                    if console.is_terminal:
                        live.update(Group(*lines), refresh=True)
                    elif lines and time.monotonic() - printed_s >= PROGRESS_S:
                        printed_s = time.monotonic()
                        console.print(*lines, sep="\n", soft_wrap=True)
                if (left_s := deadline_s - time.monotonic()) <= 0:
                    raise RewindError(_timeout_text(request, status, wait_s, catch_ups.describe()))
                time.sleep(min(POLL_S, left_s))
    except KeyboardInterrupt:
        click.echo("The work continues: `rewind status` shows how far it is.", err=True)
        return EXIT_INTERRUPTED
    click.echo("Done.", err=True)
    return 0


def _timeout_text(request: Operation, status: Status | None, wait_s: float, progress: list[str]) -> str:
    """Return the state in which a timeout leaves the operation, and the ways on."""
    state = "no node answers" if status is None else "; ".join([*status["work"], *progress]) or "see `rewind status`"
    text = f"not done after {wait_s:g} s ({state}). The work continues: repeat the command to wait again"
    if request.verb in ("node remove", "node replace", "node drain"):
        text += ", or cancel it: " + "; ".join(
            f"rewind node undrain {name}" for name in request.arguments["node"].split(",")
        )
    return text


def _status(operator: ClusterOperator, left_s: float) -> Status | None:
    """Return a status, or None if no node answers at the moment. The work continues without this program."""
    try:
        return operator.health(timeout=None if left_s == math.inf else min(max(left_s, CALL_S_MIN), CALL_S_MAX))
    except RewindError as error:
        if not error.retriable:
            raise
        return None
