"""The two stores of `large_store.py`: filling them, and running each of their servers under a memory limit.

Both get the same events in the same order: the first of every stream, then the second, and so on. A stream's events
are therefore spread over the whole store, as after a long time of use.
"""

import asyncio
import json
import sys
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path
from typing import Any, NamedTuple
from uuid import uuid4

from rewind import NewEvent, connect_async
from rewind_node.tools.local.local_cluster import LocalCluster
from stores.large.events import content, stream_name
from stores.postgresql_servers import SERVERS, PostgresqlServers
from stores.rewind_servers import NODES, PARTITIONS

HISTORY = 20  # the events of each stream
FILL_IN_FLIGHT = 32  # as many as `compare.py` has connections, so a log entry holds only a few events
FILL_TIMEOUT_S = 300.0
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

    def __init__(self, port_base: int, memory_bytes: int) -> None:  # noqa: ARG002 - a node has no setting for it
        self._port_base = port_base

    def fill(self, directory: Path, streams: int, kind: str) -> None:
        """Create the store, without a memory limit."""
        with self._cluster(directory) as cluster:
            cluster.start()
            cluster.wait_ready()
            asyncio.run(self._append_all(cluster.servers, streams, kind))

    @staticmethod
    async def _append_all(servers: str, streams: int, kind: str) -> None:
        in_flight: deque[asyncio.Future[Any]] = deque()
        async with await connect_async(servers, timeout=FILL_TIMEOUT_S) as store:
            for version in range(HISTORY):
                for number in range(streams):
                    name, data, metadata = content(number, version + 1, kind)
                    event = NewEvent(name, data, metadata=metadata)
                    in_flight.append(await store.submit(stream_name(number, kind), event, version))
                    if len(in_flight) == FILL_IN_FLIGHT:
                        await in_flight.popleft()
            await asyncio.gather(*in_flight)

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
            cluster.wait_ready(FILL_TIMEOUT_S)
            yield Running({"servers": cluster.servers}, elections)

    def _cluster(self, directory: Path) -> LocalCluster:
        program = self.python, "-P", "-m", "rewind_node"
        return LocalCluster(directory, nodes=NODES, partitions=PARTITIONS, port_base=self._port_base, program=program)


class Baseline(Rewind):
    """Nodes and clients of another installation, such as the previous release."""

    name, title = "baseline", "Rewind, baseline"

    def __init__(self, port_base: int, memory_bytes: int, python: str) -> None:
        super().__init__(port_base, memory_bytes)
        self.python = python


class Postgresql:
    """A primary and two standbys. Their shared buffers are a quarter of the memory, as PostgreSQL's manual advises."""

    name = client = "postgresql"
    title, python, data_files = "PostgreSQL", sys.executable, "**/base/*/*"

    def __init__(self, port_base: int, memory_bytes: int) -> None:
        ports = [port_base + offset for offset in POSTGRESQL_PORTS]
        self._servers = PostgresqlServers(ports, {"shared_buffers": f"{memory_bytes // 4 // 1024}kB"})

    def fill(self, directory: Path, streams: int, kind: str) -> None:
        """Create the store, without a memory limit."""
        try:
            self._servers.start(directory)
            asyncio.run(self._insert_all(streams, kind))
        finally:
            self._servers.stop()

    async def _insert_all(self, streams: int, kind: str) -> None:
        import asyncpg

        connection = await asyncpg.connect(**self._servers.address())
        for version in range(1, HISTORY + 1):
            rows = []
            for number in range(streams):
                name, data, metadata = content(number, version, kind)
                data += json.dumps(metadata, separators=(",", ":")).encode() if metadata else b""
                rows.append((stream_name(number, kind), version, name, uuid4(), data))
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
