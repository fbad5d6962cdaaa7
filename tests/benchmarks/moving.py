"""Measures `rewind import` from PostgreSQL against that of the same events as JSON lines, and the cut-over's pause.

    python tests/benchmarks/moving.py [--rows 1000000]

The table has the shape of Message DB's, with ten rows in each stream. Each import is one run into three new nodes.
"""

import asyncio
import os
import subprocess
import sys
import time
from contextlib import ExitStack
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

import click
import psutil
from own_cluster import MEGABYTE, running
from programs import exit_on_error
from stores.postgresql_servers import PostgresqlServers
from stores.rewind_servers import PARTITIONS
from tables import conditions

from rewind.bench.fleet import BenchError
from rewind_node.tools.local.local_cluster import LocalCluster

TABLE = """
create schema message_store;
create table message_store.messages as select n + 1 as global_position, 'account-' || n % {streams} as stream_name,
    n / {streams} as position, 'Noted' as type, gen_random_uuid() as id, localtimestamp as time,
    jsonb_build_object('n', n, 'text', repeat(md5(n::text), 7)) as data, jsonb_build_object('user', 'u') as metadata
from generate_series(0, {rows} - 1) n;
alter table message_store.messages add primary key (global_position), add unique (stream_name, position); analyze
"""
LINES = """
select json_build_object('stream', stream_name, 'type', type, 'data', data, 'id', id, 'time', time,
    'metadata', metadata)
from message_store.messages order by global_position
"""


class Usage(NamedTuple):
    """A command's output, and the resources that it has used."""

    output: bytes
    cpu_s: float
    megabytes: float


def run(cluster: LocalCluster, *words: str) -> Usage:
    """Run the `rewind` command."""
    command = [sys.executable, "-P", "-m", "rewind", "--servers", cluster.servers, "--json", *words]
    with psutil.Popen(command, stdout=subprocess.PIPE) as process:
        return finish(process, words[0])


def finish(process: psutil.Popen, name: str) -> Usage:
    """Wait for a subcommand of `rewind` to succeed."""
    output = process.stdout.read()
    _, status, usage = os.wait4(process.pid, 0)
    if status:
        raise BenchError(f"rewind {name} has failed; see above")
    return Usage(output, usage.ru_utime + usage.ru_stime, usage.ru_maxrss * 1024 / MEGABYTE)


async def fill(url: str, rows: int, lines: Path) -> None:
    """Create the table, and write its rows as JSON lines."""
    import asyncpg

    connection = await asyncpg.connect(url)
    await connection.execute(TABLE.format(rows=rows, streams=rows // 10))
    await connection.copy_from_query(LINES, output=lines)
    await connection.close()


def _describe(usage: Usage) -> str:
    return f"CPU {usage.cpu_s:.1f} s, {usage.megabytes:.0f} MB"


def follow(cluster: LocalCluster, url: str) -> None:
    """Run a follower, end it as soon as it has caught up, and print what it has used."""
    words = "--servers", cluster.servers, "import", url, "--from", "message-db", "--follow"
    began_s = time.monotonic()
    with psutil.Popen([sys.executable, "-P", "-m", "rewind", *words], stdout=subprocess.PIPE) as process:
        process.stdout.readline()
        signalled_s = time.monotonic()
        process.terminate()  # A program that a script has started in the background ignores SIGINT.
        usage, ended_s = finish(process, "import"), time.monotonic()
    click.echo(f"PostgreSQL: {ended_s - began_s:.1f} s, {_describe(usage)}; pause {ended_s - signalled_s:.1f} s")


@click.command(help=__doc__.replace("\n\n    ", "\n\n\b\n    ", 1))
@click.option("--rows", type=click.IntRange(100), default=1_000_000, show_default=True, help="Of the table.")
def main(rows: int) -> None:
    """Print the figures."""
    with exit_on_error("moving"), TemporaryDirectory(prefix="rewind-moving-") as directory, ExitStack() as stack:
        servers, lines = PostgresqlServers(), Path(directory, "events.jsonl")
        stack.callback(servers.stop)
        servers.start_primary(Path(directory))
        url = "postgresql://{user}@{host}:{port}/{database}".format_map(servers.address())
        asyncio.run(fill(url, rows, lines))
        with running("moving", PARTITIONS) as cluster:
            began_s, usage = time.monotonic(), run(cluster, "import", str(lines))
            click.echo(f"JSON lines: {time.monotonic() - began_s:.1f} s, {_describe(usage)}")
        with running("moving", PARTITIONS) as cluster:
            follow(cluster, url)
    click.echo(conditions())


if __name__ == "__main__":
    main()
