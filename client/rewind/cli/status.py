"""`rewind status`: what a node knows of the cluster, for people and for programs, and what needs attention.

Names, addresses and notes are nodes' texts: each goes through `_text`, so that neither rich nor a terminal takes a part
of it for a command.
"""

import time
from collections import Counter
from collections.abc import Mapping
from dataclasses import replace
from typing import Any, NoReturn

import click
from rich.console import Group, RenderableType
from rich.live import Live
from rich.table import Table
from rich.text import Text

from rewind.arguments import TIMEOUT_MAX_S, check_timeout
from rewind.cli.cluster_operator import ClusterOperator, Status
from rewind.cli.health import WAIT_DEFAULT_S, is_well, wait_until_well
from rewind.cli.nodes import node_name
from rewind.cli.options import Options, pass_options, print_json
from rewind.cli.output import result_console, result_table, shown_text
from rewind.errors import InvalidArgument, RewindError
from rewind_cluster.names import CONTROL

WATCH_S = 1.0
EXIT_NOT_WELL = 1
RUNS = {True: "which has the native module", False: "which runs in pure Python"}


@click.command()
@click.option("--watch", is_flag=True, help="Look again every second until interrupted.")
@click.option("--check", is_flag=True, help="Exit with 1 unless all is well.")
@click.option("--wait", is_flag=True, help="Wait until all is well; exit with 1 if it is not within the timeout.")
@click.option(
    "--timeout", type=float, metavar="S", help=f"Seconds to wait at most.  [default with --wait: {WAIT_DEFAULT_S:g}]"
)
@pass_options
def status(options: Options, watch: bool, check: bool, wait: bool, timeout: float | None) -> int:
    """Show nodes, partitions and what needs attention. Needs one node only.

    "all is well" means that any one node may be stopped: every partition has all its voters, these have caught up, and
    every node is ready and hears all others.

    COMMIT counts the entries of a partition's log, and so does "behind": an entry holds many events, or none. LEADS
    leaves out partition 0, which holds the cluster's metadata and no events.
    """
    if watch and (check or wait):
        raise click.UsageError("--watch never ends, so it does not go with --check or --wait")
    if timeout is not None:
        try:
            call_us = check_timeout(min(timeout, TIMEOUT_MAX_S) if wait else timeout)  # a wait makes many calls
            options = replace(options, timeout_s=timeout, target=replace(options.target, timeout_us=call_us))
        except InvalidArgument as error:
            raise click.UsageError(str(error)) from None
    with ClusterOperator(options.target) as operator:
        if watch:
            _watch(options, operator)
        if wait:
            found, well = wait_until_well(operator, options.timeout_s or WAIT_DEFAULT_S)
        else:
            found = operator.health()
            well = is_well(found)
    if options.as_json:
        print_json(found)
    else:
        console = result_console()
        console.print(render(found, plain=not console.is_terminal))
    if wait and not well:
        why = "the reasons are above" if found.get("attention") else "not every node has reported in that time"
        click.echo(f"rewind: not all is well after {options.timeout_s or WAIT_DEFAULT_S:g} s: {why}", err=True)
    return EXIT_NOT_WELL if (check or wait) and not well else 0


def _watch(options: Options, operator: ClusterOperator) -> NoReturn:
    console = result_console()
    if options.as_json or not console.is_terminal:
        while True:
            try:
                found = operator.health()
            except RewindError as error:
                if not error.retriable:
                    raise
                click.echo(f"rewind: {error}", err=True)
            else:
                if options.as_json:
                    print_json(found)
                else:
                    console.print(render(found, plain=True))
            time.sleep(WATCH_S)
    with Live(console=console, screen=True, auto_refresh=False) as live:
        while True:
            try:
                view = render(operator.health(), plain=False)
            except RewindError as error:
                view = _text(error, style="red")
            live.update(view, refresh=True)
            time.sleep(WATCH_S)


def render(found: Status, *, plain: bool) -> RenderableType:
    """Return the view of a status. `plain`: for a file or a pipe."""
    lines = [_text(f"attention: {note}", style="" if plain else "bold red") for note in found.get("attention", ())]
    return Group(
        _text(f"cluster {found.get('cluster_id') or 'unknown'}"),
        *([_text(f"told by {found.get('node')}, {RUNS[bool(found['native'])]}")] if "native" in found else []),
        Text(""),
        _nodes(found, plain=plain),
        Text(""),
        _partitions(found, plain=plain),
        Text(""),
        *(_text(f"work: {line}") for line in found.get("work", ())),
        *(_text(f"note: {line}") for line in found.get("notes", ())),
        *(_text(f"security: {line}", style="" if plain else "yellow") for line in found.get("security", ())),
        *(lines or [Text("all is well", style="" if plain else "green")]),
    )


def _table(plain: bool, *columns: str) -> Table:
    table = result_table(plain=plain)
    for column in columns:
        right = column in ("PARTITION", "TERM", "COMMIT", "LEADS", "PID")
        table.add_column(column, justify="right" if right else "left", overflow="fold")
    return table


def _nodes(found: Status, *, plain: bool) -> Table:
    table = _table(plain, "NODE", "STATE", "ADDRESS", "LEADS", "PID")
    leads = Counter(row.get("leader") for row in found.get("partitions", []) if row.get("partition") != CONTROL)
    for node in found.get("nodes", []):
        state = str(node.get("state"))
        style = "" if plain else {"up": "green", "down": "bold red"}.get(state, "yellow")
        table.add_row(
            _text(node_name(node)),
            _text(state, style=style),
            _text(node.get("address")),
            _text(node.get("leads", leads[node.get("name")])),
            _known(node.get("pid")),
        )
    return table


def _partitions(found: Status, *, plain: bool) -> Table:
    table = _table(plain, "PARTITION", "LEADER", "TERM", "COMMIT", "REPLICAS")
    # Nodes before 0.3.0 identify a replica's node by its name alone.
    nodes = {node.get(key): node for key in ("name", "id") for node in found.get("nodes", [])}
    for partition in found.get("partitions", []):
        leader, commit = partition.get("leader"), partition.get("commit")
        replicas = [_replica(replica, commit, nodes) for replica in partition.get("replicas", [])]
        table.add_row(
            _known(partition.get("partition")),
            _text(leader or "none", style="" if plain or leader else "bold red"),
            _known(partition.get("term")),
            _known(commit),
            _text(", ".join(replicas)),
        )
    return table


def _replica(replica: Status, commit: Any, nodes: Mapping[Any, Status]) -> str:
    role, match = replica.get("role"), replica.get("match")
    node = nodes.get(replica.get("node_id", replica.get("node")), {"name": replica.get("node")})
    notes = [] if role in ("leader", "follower") else [str(role)]
    if node.get("state") in ("down", "unresponsive"):
        notes.append(node["state"])  # its lag is unknown: a new leader has not heard from it
    elif isinstance(commit, int) and isinstance(match, int) and commit > match:
        notes.append(f"{commit - match:,} behind")
    return node_name(node) + (f" ({', '.join(notes)})" if notes else "")


def _known(value: Any) -> Text:
    return _text("?" if value is None else value)


def _text(value: object, style: str = "") -> Text:
    """Return what a node says as it is: brackets are no markup, and control characters are shown."""
    return Text(shown_text(str(value)), style=style)
