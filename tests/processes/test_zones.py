"""Real nodes in three zones: replicas spread automatically, and a dead node is replaced from within its zone."""

import asyncio
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from real_nodes.append_load import append_load
from real_nodes.cluster import WAIT_MAX_S, RealCluster
from real_nodes.recorded import Record
from waiting import until

from rewind_node.tools.local.demo import free_port_base
from rewind_node.tools.local.local_cluster import LocalNode

pytestmark = pytest.mark.processes

REWIND = Path(sys.executable).with_name("rewind")
ZONES = {"n1": "west", "n2": "west", "n3": "north", "n4": "east"}  # bootstrap puts partition 1 on the first three


class ZonedCluster(RealCluster):
    """A cluster whose nodes have zone labels."""

    def _flags(self, node: LocalNode) -> list[str]:
        return [*super()._flags(node), "--label", f"zone={ZONES[node.name]}"]

    def wait_placed(self, *places: str) -> None:
        """Wait until the data partitions have their voters on these nodes, in any order, and nothing moves."""

        def is_placed() -> bool:
            rows = (self.status_of(self.node("n3")) or {"partitions": []})["partitions"][1:]
            found = [" ".join(sorted(each["node"] for each in row["replicas"])) for row in rows if not row["work"]]
            return sorted(found) == sorted(places)

        until(is_placed, f"replicas are on {places}")


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[ZonedCluster]:
    with ZonedCluster(tmp_path, nodes=4, partitions=2, port_base=free_port_base(4)) as cluster:
        yield cluster.serve()


@pytest.mark.asyncio
async def test_each_zone_gets_one_replica_and_an_unresponsive_node_is_replaced_without_a_command(
    cluster: ZonedCluster,
) -> None:
    record = Record()
    await asyncio.to_thread(cluster.wait_placed, "n1 n3 n4", "n2 n3 n4")
    command = [REWIND, "--servers", cluster.servers, "settings", "replace-after", "6s"]
    await asyncio.to_thread(subprocess.run, command, check=True, timeout=WAIT_MAX_S)
    async with append_load(cluster.url, record, workers=4) as load:
        await load.go_on(100)

    cluster.kill(cluster.node("n1"))
    await asyncio.to_thread(cluster.wait_placed, "n2 n3 n4", "n2 n3 n4")
    cluster.kill(cluster.node("n4"))
    async with append_load(cluster.url, record, workers=4) as load:
        await load.go_on(100)

    cluster.stop()
    del cluster.nodes[0]
    assert cluster.check(record, copies=2) == []
    assert record.failures == []
