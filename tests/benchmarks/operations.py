"""What operators do to a large store: merges, erasures, backups, repairs and a lost disk, beside a steady writer.

It fails if an append fails, if an event is missing afterwards, or if an erased value is still in a file.
METHODS.md has the method.
"""

import asyncio
import mmap
import shutil
import time
from collections.abc import Callable, Iterable
from dataclasses import asdict, dataclass
from functools import partial
from itertools import chain
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from typing import Any
from uuid import uuid4

import click
from own_cluster import MEGABYTE, check_disk_space
from programs import exit_on_error, say
from stores.large import many_streams
from stores.large.many_streams import COHORT, DAMAGED, ERASED, FORGOTTEN, MARKED, Filled, address, partition_of
from stores.large.operated_cluster import EVENT, STEADY_PREFIX, Cost, OperatedCluster, SteadyWriter
from stores.large.subjects import COLUMNS
from stores.postgresql_servers import SCHEMA, STANDBYS, PostgresqlServers
from stores.rewind_servers import PARTITIONS
from tables import OUTPUT, Table, conditions, publish, rounded

import rewind
from rewind.app import Codec, Commands
from rewind.bench.fleet import BenchError
from rewind_node.tools.local.demo import free_port_base
from rewind_node.tools.local.local_cluster import LocalNode

EVENT_BYTES = 850  # on the disk
COPIES = 7  # Three nodes defragment at once, and each needs a tenth more.
QUIET_APPENDS = 100
CHECKED_STREAMS = 1000
EXTRAPOLATED = {  # the operations that the manual's page on sizing lists, with their titles there
    "the part of a copy until the node votes in all partitions": "a copy to a new node, until it votes",
    "a copy of all replicas to an emptied node": "the same, until it serves",
    "a restore": "a restore",
    "the repair of one entry, in one partition": "the repair of one entry, in one of six partitions",
    "the first erasure in each partition, until the logs are compacted": (
        "the first erasure or deletion, until the logs are compacted"
    ),
    "a defragmentation": "a defragmentation, after which deleted data is gone",
    "a full backup": "a full backup",
}


@dataclass
class OrderPlaced:
    """The first event of a stream."""

    customer_id: str
    shipping_address: dict[str, str] | None = None
    order_id: str = ""
    occurred_at: str = ""
    items: list[Any] | None = None
    total: dict[str, Any] | None = None


class Operations:
    """The operations on one cluster."""

    def __init__(self, cluster: OperatedCluster, store: rewind.Store, filled: Filled) -> None:
        self._cluster = cluster
        self._store = store
        self._filled = filled

    def merge(self) -> None:
        """Let the largest merges end, and then measure the writer alone."""
        cluster, appends = self._cluster, self._cluster.writer.latencies_s
        with cluster.measuring("the largest merge of each partition"):
            self._wait_for_indexes()
        with cluster.measuring("nothing"):
            count = len(appends) + QUIET_APPENDS
            cluster.wait_until(lambda: len(appends) >= count)

    def _wait_for_indexes(self) -> None:
        cluster = self._cluster
        cluster.wait_until(lambda: all(map(self._has_no_index_work, cluster.nodes)))

    def _has_no_index_work(self, node: LocalNode) -> bool:
        sample = self._cluster.latest(node)
        return bool(sample.rows) and not sample.has_index_work

    def erase(self) -> None:
        """Erase one event in each partition, forget a person, and remove all of that from the files."""
        cluster = self._cluster
        with cluster.measuring("the first erasure in each partition, until the logs are compacted"):
            self._compact(ERASED, lambda: [self._store.erase(stream, [1]) for stream in ERASED])
        personal = {OrderPlaced: {"shipping_address": "customer_id"}}
        codec = Codec(OrderPlaced, tags={"customer_id": "customer"}, personal=personal)
        commands = Commands(self._store, codec, int, lambda state, _: state)
        with cluster.measuring("`forget`"):
            self._compact([FORGOTTEN], lambda: commands.forget(many_streams.FORGOTTEN_CUSTOMER))
        with cluster.measuring("a defragmentation"):
            cluster.run("rewind", "settings", "defrag-every", "1s")
            cluster.run("rewind", "deletions", "--wait")
        cluster.run("rewind", "settings", "defrag-every", "7d")
        for node in cluster.nodes:
            with (node.directory / "shard-0/data.mdb").open("rb") as file:
                _check_erased(node.name, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ))

    def _compact(self, streams: Iterable[str], delete: Callable[[], object]) -> None:
        """Delete something, and wait until all replicas of these streams' partitions are compacted."""
        cluster = self._cluster
        before = {
            partition: max(cluster.latest(node).compacted[partition] for node in cluster.nodes)
            for partition in map(partition_of, streams)
        }
        delete()
        for node in cluster.nodes:
            for partition, index in before.items():
                cluster.wait_until(partial(self._is_compacted, node, partition, index))

    def _is_compacted(self, node: LocalNode, partition: int, before: int) -> bool:
        return self._cluster.latest(node).compacted.get(partition, 0) > before

    def back_up(self) -> None:
        """Take a full backup, verify it and restore it."""
        cluster, repository, restored = self._cluster, self._cluster.directory / "backup", self._cluster.directory / "r"
        repository.mkdir()
        with cluster.measuring("a full backup"):
            cluster.run("rewind", "backup", "run", repository)
        with cluster.measuring("`backup verify`"):
            cluster.run("rewind", "backup", "verify", repository)
        with cluster.measuring("a restore"):
            cluster.run("rewind_node", "restore", repository, "--data-dir", restored)
        shutil.rmtree(repository)
        shutil.rmtree(restored)

    def scrub(self) -> None:
        """Let one node verify its logs without the scrub's pauses."""
        cluster, node = self._cluster, self._cluster.followers[0]
        with cluster.measuring("a scrub without its pauses"):
            node.directory.with_suffix(".scrub").touch()
            cluster.wait_until(lambda: cluster.latest(node).scrub_ended_s)

    def repair(self) -> None:
        """Flip a bit in one entry of a follower, and read that entry until the follower notices."""
        cluster, node = self._cluster, self._cluster.followers[0]
        with (node.directory / "shard-0/data.mdb").open("r+b") as file, mmap.mmap(file.fileno(), 0) as pages:
            pages[pages.find(address(DAMAGED).encode())] ^= 1

        def has_logged(text: str) -> bool:
            return text in node.log_file.read_text("utf-8")

        def has_noticed() -> bool:
            self._store.append(DAMAGED, EVENT)
            return bool(list(self._store.read(DAMAGED, consistency="any"))) and has_logged("under quarantine")

        cluster.wait_until(has_noticed)
        with cluster.measuring("the repair of one entry, in one partition"):
            cluster.wait_until(lambda: has_logged("has been repaired"))
            cluster.run("rewind", "status", "--wait")

    def replace_disk(self) -> None:
        """Start a node with an empty disk, and wait until all is well."""
        cluster, node = self._cluster, self._cluster.followers[1]
        cluster.kill(node)
        shutil.rmtree(node.directory)
        with cluster.measuring("a copy of all replicas to an emptied node"):
            with cluster.measuring("the part of a copy until the node votes in all partitions"):
                began_s = time.monotonic()
                cluster.start_node(node)
                cluster.wait_until(lambda: (last := cluster.latest(node)).time_s > began_s and last.votes == PARTITIONS)
            cluster.run("rewind", "status", "--wait")

    def fail_over(self) -> None:
        """Kill the leader, start it again, and check all events, of which the emptied node serves its share."""
        cluster, leader = self._cluster, self._cluster.leader
        with cluster.measuring("a failover, and a start after `kill -9`"):
            cluster.kill(leader)
            self._store.append("after", EVENT)
            cluster.start_node(leader)
            cluster.run("rewind", "status", "--wait")
        with cluster.measuring("a read of all events"):
            self._check_events()

    def _check_events(self) -> None:
        filled, steady = self._filled, len(self._cluster.writer.latencies_s)
        count = version_sum = 0
        for event in self._store.read_all(ordered=False):
            if event.stream[0] == "o":
                count, version_sum = count + 1, version_sum + event.version
        if (count, version_sum) != (filled.events, filled.version_sum):
            raise BenchError(f"the store has {count:,} of {filled.events:,} events, or they have other versions")
        numbers = Random(1).choices(range(filled.ticks * COHORT), k=CHECKED_STREAMS)
        lengths = {
            many_streams.stream_name(each): many_streams.version_after(filled.ticks, each // COHORT) for each in numbers
        }
        for stream, length in lengths.items():
            if [event.version for event in self._store.read(stream)] != list(range(1, length + 1)):
                raise BenchError(f"the stream {stream} lacks some of its {length} events")
        if sum(1 for _ in self._store.streams(STEADY_PREFIX)) < steady:
            raise BenchError("an acknowledged append of the steady writer is missing")

    def expire(self) -> None:
        """Let retention take the older half."""
        cluster, kept = self._cluster, self._filled.events // 2 // len(ERASED)
        with cluster.measuring("retention of the older half"):
            self._compact(
                ERASED, lambda: cluster.run("rewind", "context", "retention", "default", "--max-events", kept, "--yes")
            )
            self._wait_for_indexes()


def _check_erased(node: str, pages: mmap.mmap) -> None:
    with pages:
        found = [marked for marked in MARKED if pages.find(address(marked).encode(), 0) >= 0]
    if found != [DAMAGED]:
        raise BenchError(f"after the erasures, the file of {node} has the addresses of {found}")


def measure(directory: Path, events: int, entry_events: int) -> tuple[dict[str, Cost], Filled, int]:
    """Fill a store in an empty directory, and do all operations on it. Also return the size of a node's file."""
    port_base = free_port_base(3)
    filled = many_streams.fill(directory, port_base, events, entry_events)
    size = (directory / "n1/shard-0/data.mdb").stat().st_size
    say(f"{filled.events:,} events take {size / MEGABYTE:,.0f} MB on each node")
    with OperatedCluster(directory, port_base) as cluster:
        cluster.start()
        cluster.wait_ready()
        with rewind.connect(cluster.servers) as steady, rewind.connect(cluster.servers, timeout=3600) as store:
            cluster.writer = SteadyWriter(steady)
            cluster.writer.start()
            operations = Operations(cluster, store, filled)
            operations.merge()
            operations.erase()
            operations.back_up()
            operations.scrub()
            operations.repair()
            operations.replace_disk()
            operations.fail_over()
            operations.expire()
            cluster.writer.stopping.set()
            cluster.writer.join()
    return cluster.costs, filled, size


def measure_postgresql(directory: Path, events: int) -> float:
    """Return the seconds that `pg_basebackup` takes for a table of the same events."""

    async def insert_all() -> None:
        import asyncpg

        connection = await asyncpg.connect(**servers.address())
        await connection.execute(SCHEMA)
        appends = chain.from_iterable(many_streams.ticks_of(events))
        rows = ((stream, version, kind, uuid4(), data + metadata) for stream, version, kind, data, metadata in appends)
        await connection.copy_records_to_table("events", records=rows, columns=COLUMNS)
        await connection.execute("VACUUM (FREEZE, ANALYZE) events")
        await connection.execute("CHECKPOINT")
        await connection.close()

    servers = PostgresqlServers()
    try:
        servers.start_primary(directory)
        asyncio.run(insert_all())
        began_s = time.monotonic()
        servers.copy_primary(directory, STANDBYS[0])
        return time.monotonic() - began_s
    finally:
        servers.stop()


def table_of(costs: dict[str, Cost], events: int) -> Table:
    """Return a row for each operation."""
    head = ["operation", "seconds", "µs for an event: node", "program", "longest turn, ms of CPU time"]
    return [
        [*head, "median append, ms", "longest append, ms", "memory, MB", "elections"],
        *(
            [
                name,
                *map(rounded, (each.seconds, 1e6 * each.node_cpu_s / events, 1e6 * each.program_cpu_s / events)),
                *map(rounded, (each.turn_cpu_ms, each.median_append_ms, each.append_ms, each.memory_bytes / MEGABYTE)),
                str(each.elections),
            ]
            for name, each in costs.items()
        ),
    ]


def extrapolated(costs: dict[str, Cost], events: int) -> Table:
    """Return the times that larger stores would need."""

    def duration(seconds: float) -> str:
        return f"{rounded(seconds / 60)} min" if seconds < 100 * 60 else f"{rounded(seconds / 3600)} h"

    return [
        ["operation", "100 million events", "a billion events"],
        *(
            [title, *(duration(costs[name].seconds * size / events) for size in (1e8, 1e9))]
            for name, title in EXTRAPOLATED.items()
        ),
    ]


@click.command(context_settings={"show_default": True})
@click.option("--events", type=click.IntRange(10_000), default=10_000_000, help="The events in the six partitions.")
@click.option("--batch", type=click.IntRange(1, 100), default=1, help="The appends that share a log entry.")
@OUTPUT
def main(events: int, batch: int, output: Path | None) -> None:
    """Measure merges, erasures, backups, repairs and the loss of a disk on a large store."""
    with exit_on_error("operations"):
        with TemporaryDirectory(prefix="rewind-operations-") as directory:
            check_disk_space(Path(directory), events * EVENT_BYTES, "lower --events", nodes=COPIES)
            costs, filled, size = measure(Path(directory), events, batch)
        notes = f"{filled.events:,} events take {rounded(size / 1e9)} GB on each node."
        figures: dict[str, object] = {name: asdict(cost) for name, cost in costs.items()}
        if missing := PostgresqlServers.missing():
            say(f"PostgreSQL is left out: {missing}")
        else:
            with TemporaryDirectory(prefix="rewind-operations-") as directory:
                seconds = figures["pg_basebackup"] = measure_postgresql(Path(directory), events)
            notes += f" For the same events in PostgreSQL, `pg_basebackup` took {rounded(seconds)} s."
        blocks: dict[str, Table | str] = {"costs": table_of(costs, filled.events), "notes": f"{notes} {conditions()}"}
        blocks["sizing"] = extrapolated(costs, filled.events)
        publish(f"operations/{events}/{batch}", blocks, figures, output)


if __name__ == "__main__":
    main()
