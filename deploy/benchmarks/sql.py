"""Measures `rewind sql` against `read_all`, a Parquet copy and PostgreSQL, and the dashboard's latest events.

    python deploy/benchmarks/sql.py [--events 24000] [--batch 1] [--baseline OTHER/bin/python] [--megabytes 1500]

The query sums a JSON field by event type, on three nodes in a temporary directory (`TMPDIR`). Figures are medians, and
CPU times exclude the start of the program. The exit code is 1 if a query gives a wrong sum.
"""

import base64
import json
import os
import subprocess
import sys
import time
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory, gettempdir
from typing import NamedTuple
from urllib.request import urlopen

import click
import psutil
from own_cluster import MEGABYTE, check_disk_space, cpu_s_of, running
from programs import exit_on_error, rotated, say

import rewind
from rewind.bench.fleet import BenchError
from rewind.bench.machine import cpu_seconds
from rewind_node.local.local_cluster import LocalCluster

PARTITIONS, STREAMS, WRITERS = 16, 1000, 8
TIMEOUT_S = 120
CENTS = 1299
LARGE_BYTES = 10_000
# A query is repeated until it has read so many events, so that its time stands out from that of the start.
LIVE_EVENTS, STORED_EVENTS = 200_000, 3_000_000
QUERY = "select type, sum((data->>'cents')::int) as cents from {} group by type;"
READ_ALL = """
import collections, sys, time, rewind
with rewind.connect(sys.argv[1]) as store:
    began = time.process_time()
    for _ in range(int(sys.argv[2])):
        collections.deque(store.read_all(), 0)
    print(time.process_time() - began)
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


def fill(cluster: LocalCluster, appends: int, batch: int, note_bytes: int) -> None:
    """Append events with a random note. Each writer waits for one append before it sends the next."""

    def write(first: int) -> None:
        with rewind.connect(cluster.servers, timeout=TIMEOUT_S) as store:
            for number in range(first, appends, WRITERS):
                notes = (base64.b64encode(os.urandom(note_bytes * 3 // 4)) for _ in range(batch))
                datas = (b'{"cents":%d,"note":"%b"}' % (CENTS, note) for note in notes)
                store.append(f"order-{number % STREAMS}", [rewind.NewEvent(f"T{number % 5}", data) for data in datas])

    say(f"appending {appends * batch:,} events")
    with ThreadPoolExecutor(WRITERS) as pool:
        list(pool.map(write, range(WRITERS)))


def run_sum(cluster: LocalCluster, table: str, events: int, repeats: int = 1) -> Usage:
    """Run the query, and check its result."""
    usage = run(cluster, "sql", QUERY.format(table) * repeats)
    if sum(json.loads(line)["cents"] for line in usage.output.splitlines()) != events * CENTS:
        raise BenchError(f"the sum over {table} is wrong")
    return usage


def postgresql_cost(stack: ExitStack, cluster: LocalCluster, events: int, repeats: int) -> Callable[[], float]:
    """Copy the events into PostgreSQL, and return a function that measures the query's CPU µs an event there."""
    import psycopg
    from stores.postgresql_servers import PostgresqlServers

    directory = stack.enter_context(TemporaryDirectory(prefix="rewind-sql-"))
    servers = PostgresqlServers()
    stack.callback(servers.stop)
    servers.start_primary(Path(directory))
    address = "host={host} port={port} user={user} dbname={database}".format_map(servers.address())
    database = stack.enter_context(psycopg.connect(address, autocommit=True))
    database.execute("create table copied (stream text, version bigint, type text, data jsonb)")
    with rewind.connect(cluster.servers) as store, database.cursor().copy("copy copied from stdin") as copy:
        for event in store.read_all():
            copy.write_row((event.stream, event.version, event.type, event.data.decode()))
    database.execute("vacuum analyze copied")
    database.execute("set max_parallel_workers_per_gather = 0")  # One process then uses all the CPU time.
    backend = [psutil.Process(database.info.backend_pid)]

    def measure() -> float:
        before_s = cpu_seconds(backend)
        database.execute(QUERY.format("copied") * repeats)
        return (cpu_seconds(backend) - before_s) * 1e6 / (events * repeats)

    return measure


def compare(unit: str, rounds: int, measures: Mapping[str, Callable[[], float]]) -> None:
    """Print a table of measurements that take turns, with their ratios to the first."""
    results = [{name: measures[name]() for name in rotated(list(measures), number)} for number in range(rounds)]
    medians = {name: median(each[name] for each in results) for name in measures}
    click.echo(f"\n| | {unit} | ratio |\n|---|--:|--:|")
    for name, figure in medians.items():
        click.echo(f"| {name} | {figure:,.2f} | {figure / next(iter(medians.values())):.2f} |")


def measure_scans(cluster: LocalCluster, events: int, rounds: int, baseline: str | None, postgresql: bool) -> None:
    """Print the CPU time of each way to read all events."""
    live, stored = (-(-total // events) for total in (LIVE_EVENTS, STORED_EVENTS))
    copy = cluster.nodes[0].directory.with_name("copy")
    run(cluster, "export", "--parquet", str(copy))

    def read_all(python: str) -> float:
        command = [python, "-P", "-c", READ_ALL, cluster.servers, str(live)]
        return float(subprocess.check_output(command)) * 1e6 / (events * live)  # noqa: S603 - the user names it

    def query(table: str, repeats: int) -> float:
        used_s = run_sum(cluster, table, events, 1 + repeats).cpu_s - run_sum(cluster, table, events).cpu_s
        return used_s * 1e6 / (events * repeats)

    def nodes() -> float:
        before_s = sum(map(cpu_s_of, cluster.nodes))
        run_sum(cluster, "events", events, live)
        return (sum(map(cpu_s_of, cluster.nodes)) - before_s) * 1e6 / (events * live)

    with ExitStack() as stack:
        measures: dict[str, Callable[[], float]] = {
            **({"`read_all` with the baseline's client": partial(read_all, baseline)} if baseline else {}),
            "`read_all`": partial(read_all, sys.executable),
            "`rewind sql`": partial(query, "events", live),
            "the nodes, in addition": nodes,
            "DuckDB on the Parquet copy": partial(query, f"'{copy}/*/*.parquet'", stored),
            **({"PostgreSQL, `jsonb`": postgresql_cost(stack, cluster, events, stored)} if postgresql else {}),
        }
        compare("CPU µs an event", rounds, measures)


def measure_short_requests(cluster: LocalCluster, rounds: int) -> None:
    """Print the cost of the requests that must not grow with the number of events."""

    def cpu_ms(*words: str) -> float:
        return run(cluster, "sql", *words).cpu_s * 1000

    def response_ms(path: str) -> float:
        began_s = time.monotonic()
        with urlopen(f"http://{cluster.nodes[0].http_address}{path}", timeout=TIMEOUT_S) as response:
            if json.load(response)["missing_partitions"]:
                raise BenchError(f"{path} has not reached all partitions")
        return (time.monotonic() - began_s) * 1000

    queries = {
        "`select 1`": partial(cpu_ms, "select 1"),
        "`--stream`": partial(cpu_ms, "--stream", "order-1", QUERY.format("events")),
        "`limit 5`": partial(cpu_ms, "from events limit 5"),
    }
    compare("CPU ms, with the start", rounds, queries)
    compare("ms", 3 * rounds, {f"`{path}`": partial(response_ms, path) for path in ("/api/streams", "/api/latest")})


def measure_memory(megabytes: int) -> None:
    """Print the peak memory of a sum and an export of large events, which one node serves."""
    check_disk_space(Path(gettempdir()), 3 * megabytes * MEGABYTE, "give fewer --megabytes", nodes=1)
    batch = MEGABYTE // LARGE_BYTES
    with running("sql", PARTITIONS, nodes=1) as cluster:
        fill(cluster, megabytes, batch, LARGE_BYTES)
        copy = cluster.nodes[0].directory.with_name("copy")
        measures = {
            "`rewind sql`": lambda: run_sum(cluster, "events", megabytes * batch).megabytes,
            "`export --parquet`": lambda: run(cluster, "export", "--parquet", str(copy)).megabytes,
        }
        compare(f"peak MB for {megabytes:,} MB of events", 1, measures)


@click.command()
@click.option("--events", default=24_000, type=click.IntRange(5000), show_default=True, help="Of 50 bytes each.")
@click.option("--batch", default=1, type=click.IntRange(1, 1000), show_default=True, help="Events in each append.")
@click.option("--rounds", default=3, type=click.IntRange(1), show_default=True)
@click.option("--baseline", type=click.Path(exists=True, dir_okay=False), help="The Python of another version.")
@click.option("--postgresql", is_flag=True, help="Compare with PostgreSQL; needs it and the group `peers`.")
@click.option("--megabytes", type=click.IntRange(1), help="Measure only the memory, on so many MB of events.")
def main(events: int, batch: int, rounds: int, baseline: str | None, postgresql: bool, megabytes: int | None) -> None:
    """Measure SQL on live events and on a Parquet copy."""
    with exit_on_error("sql"):
        if megabytes:
            measure_memory(megabytes)
            return
        with running("sql", PARTITIONS) as cluster:
            fill(cluster, events // batch, batch, note_bytes=24)
            measure_scans(cluster, events // batch * batch, rounds, baseline, postgresql)
            measure_short_requests(cluster, rounds)


if __name__ == "__main__":
    main()
