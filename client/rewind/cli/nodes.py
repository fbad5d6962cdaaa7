"""`rewind node`: the nodes of the cluster, and which of them should go, or rest.

There is no command to add one: a node that is started with any member's address as a seed joins, and gets its share.
"""

from collections.abc import Mapping
from typing import Any

import click

from rewind.cli.cluster_operator import ClusterOperator, Operation, Status
from rewind.cli.operations import operate, operation
from rewind.cli.options import Options, pass_options, print_json
from rewind.cli.output import result_console, text_table
from rewind_cluster import feature_levels
from rewind_cluster.formatting import shown_bytes

COLUMNS = ("NODE", "STATE", "ZONE", "LEADS", "REPLICAS", "DATA", "ROOM", "VERSION")
NUMBERS = ("LEADS", "REPLICAS", "DATA", "ROOM")


@click.group()
def node() -> None:
    """Look after the cluster's nodes.

    To add one, start it with any member's address as a seed: it joins, and gets its share of the partitions.
    """


@node.command("list")
@pass_options
def list_nodes(options: Options) -> None:
    """List the nodes, what they hold and what they do.

    ROOM is what a node can take beside that. LEADS and REPLICAS count the partitions that hold events, not partition 0.
    Nodes of version 0.1 tell neither DATA nor ROOM.
    """
    with ClusterOperator(options.target) as operator:
        nodes = operator.nodes()
    if options.as_json:
        for row in nodes:
            print_json(row)
        return
    console = result_console()
    table = text_table(COLUMNS, map(_cells, nodes), right=NUMBERS)
    if console.is_terminal:
        table.padding = (0, 1, 0, 0)  # so that a node in the middle of a move fits into 80 columns
    console.print(table)


def _cells(row: dict[str, Any]) -> list[str]:
    return [
        node_name(row),
        state_text(row),
        str(row.get("labels", {}).get("zone", "-")),
        str(row["leads"]),
        str(row["replicas"]),
        *("-" if row.get("level") == feature_levels.FIRST else shown_bytes(row.get(key)) for key in ("bytes", "room")),
        str(row.get("version") or "?"),
    ]


def node_name(row: Mapping[str, Any]) -> str:
    """Return a node's name, set apart from that of the node that replaces it."""
    return f"former {row['name']}" if row.get("former") else str(row.get("name"))


def state_text(row: dict[str, Any]) -> str:
    """Return what a node does: whether it is up, what is intended for it, and what is under way."""
    duty, work = row.get("duty"), row.get("work")
    leaves = duty == "leaving"
    parts = [str(row["state"])] if row["state"] != "up" or not leaves else []
    if duty not in (None, "active"):
        parts.append(f"{duty}: {work}" if leaves and work else str(duty))
    if work and not leaves:
        parts.append(str(work))
    return ", ".join(parts)


@node.command("remove")
@click.argument("name", metavar="NODE")
@click.option("--replicas", metavar="N", help="How many replicas each partition has from now on, an odd number.")
@operation
def remove(options: Options, name: str, replicas: str | None, *, dry_run: bool, wait: bool) -> int:
    """Give the replicas of NODE to other nodes.

    NODE may be up or down. When it has none left, the cluster lets go of it for ever. Several that go together have
    commas between them.
    """
    more = {} if replicas is None else {"replicas": replicas}
    asked = Operation("node remove", {"node": name, **more})
    return operate(options, asked, _has_left(name), dry_run=dry_run, wait=wait)


@node.command("replace")
@click.argument("name", metavar="NODE")
@click.argument("successor", metavar="SUCCESSOR")
@operation
def replace(options: Options, name: str, successor: str, *, dry_run: bool, wait: bool) -> int:
    """Give the replicas of NODE to SUCCESSOR.

    NODE may be up or down. What SUCCESSOR has already goes to other nodes. Then the cluster lets go of NODE for ever.
    """
    asked = Operation("node replace", {"node": name, "successor": successor})
    return operate(options, asked, _has_left(name), dry_run=dry_run, wait=wait)


@node.command("drain")
@click.argument("name", metavar="NODE")
@operation
def drain(options: Options, name: str, *, dry_run: bool, wait: bool) -> int:
    """Let NODE rest, for maintenance.

    It leads nothing and gets nothing new, and keeps its data, until `rewind node undrain NODE`.
    """

    def is_done(status: Status) -> bool:
        return not any(
            partition["leader"] == each["name"] for each in _named(status, name) for partition in status["partitions"]
        )

    return operate(options, Operation("node drain", {"node": name}), is_done, dry_run=dry_run, wait=wait)


@node.command("undrain")
@click.argument("name", metavar="NODE")
@operation
def undrain(options: Options, name: str, *, dry_run: bool, wait: bool) -> int:
    """Take back a drain, remove or replace.

    NODE leads again, and gets its share. That is possible as long as `rewind node list` shows it.
    """
    return operate(options, Operation("node undrain", {"node": name}), is_quiet, dry_run=dry_run, wait=wait)


def is_quiet(status: Status) -> bool:
    """Return whether nothing is under way."""
    return not status["work"]


def _has_left(names: str) -> Any:
    """Return what tells whether a node has left; of several, with commas between, whether all have."""
    return lambda status: not any(row["duty"] == "leaving" for name in names.split(",") for row in _named(status, name))


def _named(status: Status, name: str) -> list[dict[str, Any]]:
    return [row for row in status["nodes"] if name in (row["name"], row["id"])]
