"""`rewind status`: what a node knows of the cluster, for people and for programs, and what needs attention.

Names, addresses and notes are nodes' texts: each goes through `_text`, so that neither rich nor a terminal takes a part
of it for a command.
"""

import time
from collections.abc import Collection
from typing import Any

import click
from rich.console import Group, RenderableType
from rich.live import Live
from rich.table import Table
from rich.text import Text

from rewind.blocking.store import Store
from rewind.cli.options import Options, pass_options, print_json
from rewind.cli.output import result_console, result_table, shown_text
from rewind.errors import RewindError

WATCH_S = 1.0
RUNS = {True: "which has the native module", False: "which runs in pure Python"}

Status = dict[str, Any]


@click.command()
@click.option("--watch", is_flag=True, help="Look again every second until interrupted.")
@pass_options
def status(options: Options, watch: bool) -> None:
    """Show nodes, partitions and what needs attention. Needs one node only.

    COMMIT counts the entries of a partition's log, and so does "behind": an entry holds many events, or none. LEADS
    counts partition 0, too, which holds no events, but what the cluster knows of itself.
    """
    with options.cluster() as store:
        if watch:
            _watch(options, store)
        elif options.as_json:
            print_json(store.status())
        else:
            console = result_console()
            console.print(render(store.status(), plain=not console.is_terminal))


def _watch(options: Options, store: Store) -> None:
    console = result_console()
    if options.as_json or not console.is_terminal:
        while True:
            try:
                found = store.status()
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
                view = render(store.status(), plain=False)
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
    leads: dict[Any, int] = {}
    for partition in found.get("partitions", []):
        leads[partition.get("leader")] = leads.get(partition.get("leader"), 0) + 1
    for node in found.get("nodes", []):
        state = str(node.get("state"))
        style = "" if plain else {"up": "green", "down": "bold red"}.get(state, "yellow")
        table.add_row(
            _text(node.get("name")),
            _text(state, style=style),
            _text(node.get("address")),
            str(leads.get(node.get("name"), 0)),
            _known(node.get("pid")),
        )
    return table


def _partitions(found: Status, *, plain: bool) -> Table:
    table = _table(plain, "PARTITION", "LEADER", "TERM", "COMMIT", "REPLICAS")
    down = {node.get("name") for node in found.get("nodes", []) if node.get("state") == "down"}
    for partition in found.get("partitions", []):
        leader, commit = partition.get("leader"), partition.get("commit")
        replicas = [_replica(replica, commit, down) for replica in partition.get("replicas", [])]
        table.add_row(
            _known(partition.get("partition")),
            _text(leader or "none", style="" if plain or leader else "bold red"),
            _known(partition.get("term")),
            _known(commit),
            _text(", ".join(replicas)),
        )
    return table


def _replica(replica: Status, commit: Any, down: Collection[Any]) -> str:
    role, match = replica.get("role"), replica.get("match")
    notes = [] if role in ("leader", "follower") else [str(role)]
    if replica.get("node") in down:
        notes.append("down")  # how far it is nobody can know: a new leader has not heard of it yet
    elif isinstance(commit, int) and isinstance(match, int) and commit > match:
        notes.append(f"{commit - match:,} behind")
    return f"{replica.get('node')}" + (f" ({', '.join(notes)})" if notes else "")


def _known(value: Any) -> Text:
    return _text("?" if value is None else value)


def _text(value: object, style: str = "") -> Text:
    """Return what a node says as it is: brackets are no markup, and control characters are shown."""
    return Text(shown_text(str(value)), style=style)
