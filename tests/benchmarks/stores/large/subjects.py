"""The two stores of `large_store.py`: filling them, and running each of their servers under a memory limit.

Both get the same events in the same order: the first of every stream, then the second, and so on. A stream's events
are therefore spread over the whole store, as after a long time of use.
"""

import asyncio
import os
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path
from typing import Any, NamedTuple

from rewind import NewEvent, connect_async
from rewind_node.tools.local.local_cluster import LocalCluster
from stores.postgresql_servers import SERVERS, PostgresqlServers
from stores.rewind_servers import NODES, PARTITIONS

EVENT_BYTES = 1024
HISTORY = 20  # the events of each stream
FILL_IN_FLIGHT = 32  # as many as `compare.py` has connections, so a log entry holds only a few events
FILL_TIMEOUT_S = 300.0
POSTGRESQL_PORTS = range(10, 13)  # offsets from the first port, between those of Rewind's nodes
FILL = (
    "INSERT INTO events (stream, version, type, id, data) "
    "SELECT 'stream-' || number, $1, 'Happened', gen_random_uuid(), $2 FROM generate_series(0, $3 - 1) AS number"
)
STANDBYS_BEHIND = "SELECT count(*) FROM pg_stat_replication WHERE replay_lsn < pg_current_wal_flush_lsn()"

Limit = Callable[[], AbstractContextManager[None]]  # Its block starts one server.


class Running(NamedTuple):
    """A store that serves. `elections` counts those so far, or is None if the store has none."""

    address: Mapping[str, Any]
    elections: Callable[[], int] | None = None


def stream_name(number: int) -> str:
    """Return the name of a stream that the stores are filled with."""
    return f"stream-{number}"


class Rewind:
    """Three nodes with default options."""

    name, title = "rewind", "Rewind"

    def __init__(self, port_base: int, memory_bytes: int) -> None:  # noqa: ARG002 - a node has no setting for it
        self._port_base = port_base

    def fill(self, directory: Path, streams: int) -> None:
        """Create the store, without a memory limit."""
        with self._cluster(directory) as cluster:
            cluster.start()
            cluster.wait_ready()
            asyncio.run(self._append_all(cluster.servers, streams))

    @staticmethod
    async def _append_all(servers: str, streams: int) -> None:
        in_flight: deque[asyncio.Future[Any]] = deque()
        async with await connect_async(servers, timeout=FILL_TIMEOUT_S) as store:
            for version in range(HISTORY):
                data = os.urandom(EVENT_BYTES)
                for number in range(streams):
                    in_flight.append(await store.submit(stream_name(number), NewEvent("Happened", data), version))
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
        return LocalCluster(directory, nodes=NODES, partitions=PARTITIONS, port_base=self._port_base)


class Postgresql:
    """A primary and two standbys. Their shared buffers are a quarter of the memory, as PostgreSQL's manual advises."""

    name, title = "postgresql", "PostgreSQL"

    def __init__(self, port_base: int, memory_bytes: int) -> None:
        ports = [port_base + offset for offset in POSTGRESQL_PORTS]
        self._servers = PostgresqlServers(ports, {"shared_buffers": f"{memory_bytes // 4 // 1024}kB"})

    def fill(self, directory: Path, streams: int) -> None:
        """Create the store, without a memory limit."""
        try:
            self._servers.start(directory)
            asyncio.run(self._insert_all(streams))
        finally:
            self._servers.stop()

    async def _insert_all(self, streams: int) -> None:
        import asyncpg

        connection = await asyncpg.connect(**self._servers.address())
        for version in range(1, HISTORY + 1):
            await connection.execute(FILL, version, os.urandom(EVENT_BYTES), streams)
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
