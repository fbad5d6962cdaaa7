"""A node is added, another gets an empty disk and a third is removed, while clients append and notice nothing."""

import asyncio
import shutil
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from real_nodes.append_load import append_load
from real_nodes.cluster import WAIT_MAX_S, RealCluster
from real_nodes.recorded import Record
from waiting import until

from rewind_node.exits import RemovedNodeError
from rewind_node.tools.local.demo import free_port_base
from rewind_node.tools.local.local_cluster import PORTS_PER_NODE, LocalNode, RefusedError, fetch, readiness_problem

pytestmark = pytest.mark.processes

REWIND = Path(sys.executable).with_name("rewind")
PARTITIONS = 3


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[RealCluster]:
    """Return three nodes that serve, with ports for a fourth."""
    base = free_port_base(4)
    with RealCluster(tmp_path, nodes=3, partitions=PARTITIONS, port_base=base) as cluster:
        yield cluster.serve()


def add_node(cluster: RealCluster) -> LocalNode:
    """Start another node."""
    last = cluster.nodes[-1]
    node = LocalNode("n4", last.port + PORTS_PER_NODE, last.directory.with_name("n4"))
    cluster.nodes.append(node)
    cluster.start_node(node)
    return node


def replace_disk(cluster: RealCluster, node: LocalNode) -> None:
    """Kill a node and start it again under its name with an empty directory."""
    cluster.kill(node)
    shutil.rmtree(node.directory)
    cluster.start_node(node)


def wait_filled(cluster: RealCluster, node: LocalNode) -> None:
    """Wait until a new node has its share, and each partition three replicas on nodes that are up."""
    until(lambda: _is_filled(cluster, node), f"{node.name} has its share of the replicas")


def _is_filled(cluster: RealCluster, node: LocalNode) -> bool:
    status = cluster.status_of(node)
    if status is None or status["work"]:
        return False
    pids = {row["name"]: row["pid"] for row in status["nodes"] if row["state"] == "up" and row["replicas"]}
    holders = [[replica["node"] for replica in row["replicas"]] for row in status["partitions"] if row["partition"]]
    return (
        len(status["nodes"]) == len(cluster.nodes)
        and pids == {each.name: each.pid for each in cluster.nodes}
        and len(holders) == PARTITIONS
        and all(len(names) == len(pids.keys() & names) == 3 for names in holders)
    )


def remove(cluster: RealCluster, node: LocalNode) -> int:
    """Remove a node as an operator would, and return the exit code of its process."""
    command = [REWIND, "--servers", cluster.servers, "node", "remove", node.name, "--wait"]
    subprocess.run(command, check=True, timeout=WAIT_MAX_S)
    assert node.process is not None
    return node.process.wait(WAIT_MAX_S)


@pytest.mark.asyncio
async def test_a_cluster_grows_gets_a_new_disk_and_shrinks_and_each_acknowledged_event_is_there_once(
    cluster: RealCluster,
) -> None:
    record = Record()
    first, second, _ = cluster.nodes

    async with append_load(cluster.url, record, workers=4) as load:
        await load.go_on(200)
        fourth = add_node(cluster)
        await asyncio.to_thread(wait_filled, cluster, fourth)
        await load.go_on(200)
        replace_disk(cluster, first)
        await asyncio.to_thread(wait_filled, cluster, first)
        await load.go_on(200)
        code = await asyncio.to_thread(remove, cluster, second)
        cluster.nodes.remove(second)
        await load.go_on(200)

    await asyncio.to_thread(cluster.wait_synced)
    cluster.stop()
    assert code == RemovedNodeError.code
    assert cluster.check(record) == []
    assert record.failures == []
    assert record.unknown == 0


def probe(node: LocalNode, path: str) -> int:
    """Return the status code of a probe."""
    try:
        with fetch(node, path) as response:
            return response.status
    except RefusedError as error:
        return error.status


def test_a_removed_node_waits_on_request_and_only_a_killed_one_fails_the_probe_for_peers(cluster, monkeypatch):
    flags = cluster._flags
    monkeypatch.setattr(cluster, "_flags", lambda node: [*flags(node), "--wait-when-removed"])
    first, second, _ = cluster.nodes
    fourth = add_node(cluster)
    wait_filled(cluster, fourth)

    command = [REWIND, "--servers", cluster.servers, "node", "remove", "n4,n5", "--missing-ok", "--wait"]
    subprocess.run([*command, "--timeout", str(WAIT_MAX_S)], check=True)

    for is_restarted in (False, True):
        if is_restarted:
            cluster.start_node(fourth)
        until(lambda: "removed this node" in (readiness_problem(fourth) or ""), "it says that it was removed")
        assert probe(fourth, "/livez") == 200
        with pytest.raises(ConnectionRefusedError):
            socket.create_connection(("127.0.0.1", fourth.port)).close()
        assert cluster.terminate(fourth) == 0
    until(lambda: probe(first, "/readyz?peers") == probe(second, "/readyz") == 200, "no peer has vanished")
    cluster.kill(second)
    until(lambda: (probe(first, "/readyz"), probe(first, "/readyz?peers")) == (200, 503), "a peer has vanished")
