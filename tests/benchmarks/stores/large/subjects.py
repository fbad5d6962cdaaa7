"""The stores of `large_store.py`: filling them, and running each of their servers under a memory limit.

All get the same events in the same order: the first of every stream, then the second, and so on. A stream's events
are therefore spread over the whole store, as after a long time of use.
"""

import asyncio
import subprocess
import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path
from typing import Any, NamedTuple
from uuid import uuid4

import msgspec

from rewind.bench.fleet import BenchError
from rewind_node.tools.local.local_cluster import LocalCluster
from stores.large.events import read_events
from stores.postgresql_servers import SERVERS, PostgresqlServers
from stores.rewind_servers import NODES, PARTITIONS

START_TIMEOUT_S = 300.0
POSTGRESQL_PORTS = range(10, 13)  # offsets from the first port, between those of Rewind's nodes
COLUMNS = "stream", "version", "type", "id", "data"
STANDBYS_BEHIND = "SELECT count(*) FROM pg_stat_replication WHERE replay_lsn < pg_current_wal_flush_lsn()"

Limit = Callable[[], AbstractContextManager[None]]  # Its block starts one server.


class Running(NamedTuple):
    """A store that serves. `elections` counts those so far, or is None if the store has none."""

    address: Mapping[str, Any]
    elections: Callable[[], int] | None = None


class Rewind:
    """Three nodes with default options."""

    name = client = "rewind"
    title, python, data_files = "Rewind", sys.executable, "**/data.mdb"
    compression = ""

    def __init__(self, port_base: int, memory_bytes: int) -> None:  # noqa: ARG002 - a node has no setting for it
        self._port_base = port_base

    def fill(self, directory: Path, events: Path) -> None:
        """Create the store, without a memory limit."""
        words = directory, events.absolute(), self._port_base, self.compression
        command = [self.python, "-m", "stores.large.filling", *map(str, words)]
        if subprocess.run(command, cwd=Path(__file__).parents[2], check=False).returncode:
            raise BenchError(f"filling {self.title} has failed; see its error above")

    @contextmanager
    def running(self, directory: Path, limit: Limit) -> Iterator[Running]:
        """Run the filled store."""

        def elections() -> int:
            logs = "".join(node.log_file.read_text(errors="replace") for node in cluster.nodes)
            return logs.count("campaigning") - logs.count("handing over to")

        with self._cluster(directory) as cluster:
            for node in cluster.nodes:
                with limit():
                    cluster.start_node(node)
            cluster.wait_ready(START_TIMEOUT_S)
            yield Running({"servers": cluster.servers}, elections)

    def _cluster(self, directory: Path) -> LocalCluster:
        program = self.python, "-P", "-m", "rewind_node"
        return LocalCluster(directory, nodes=NODES, partitions=PARTITIONS, port_base=self._port_base, program=program)


class Compressed(Rewind):
    """Three nodes that have had compression from their first event on."""

    name, title, compression = "rewind-zstd", "Rewind with compression", "zstd"


class Baseline(Rewind):
    """Nodes and clients of another installation, such as the previous release."""

    name, title = "baseline", "Rewind, baseline"

    def __init__(self, port_base: int, memory_bytes: int, python: str) -> None:
        super().__init__(port_base, memory_bytes)
        self.python = python


class Postgresql:
    """A primary and two standbys. Their shared buffers are a quarter of the memory, as PostgreSQL's manual advises."""

    name = client = "postgresql"
    title, python = "PostgreSQL", sys.executable
    data_files = "**/base/*/1[6-9][0-9][0-9][0-9]*"  # The catalogs have numbers below 16384, and do not count.

    def __init__(self, port_base: int, memory_bytes: int) -> None:
        ports = [port_base + offset for offset in POSTGRESQL_PORTS]
        self._servers = PostgresqlServers(ports, {"shared_buffers": f"{memory_bytes // 4 // 1024}kB"})

    def fill(self, directory: Path, events: Path) -> None:
        """Create the store, without a memory limit."""
        try:
            self._servers.start(directory)
            asyncio.run(self._insert_all(events))
        finally:
            self._servers.stop()

    async def _insert_all(self, events: Path) -> None:
        import asyncpg

        connection = await asyncpg.connect(**self._servers.address())
        rows = (
            (stream, version, name, uuid4(), data + (msgspec.json.encode(metadata) if metadata else b""))
            for stream, version, name, data, metadata in read_events(events)
        )
        await connection.copy_records_to_table("events", records=rows, columns=COLUMNS)
        # Otherwise the measured reads would write hint bits, and a vacuum would run beside them.
        await connection.execute("VACUUM (FREEZE, ANALYZE) events")
        await connection.execute("CHECKPOINT")
        while await connection.fetchval(STANDBYS_BEHIND):  # noqa: ASYNC110 - only polling tells
            await asyncio.sleep(0.1)
        await connection.close()

    @contextmanager
    def running(self, directory: Path, limit: Limit) -> Iterator[Running]:
        """Run the filled store."""
        try:
            for name in SERVERS:
                with limit():
                    self._servers.start_server(directory, name)
            yield Running(self._servers.address())
        finally:
            self._servers.stop()
