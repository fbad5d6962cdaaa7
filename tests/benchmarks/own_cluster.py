"""Clusters of Rewind alone on this machine, and the CPU time of their nodes."""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import psutil

from rewind.bench.fleet import BenchError
from rewind.bench.machine import cpu_seconds
from rewind_node.storage.base.disk_reserve import DiskReserve
from rewind_node.tools.local.demo import free_port_base
from rewind_node.tools.local.local_cluster import PROGRAM, LocalCluster, LocalNode

NODES = 3
MEGABYTE = 1_000_000


def check_disk_space(directory: Path, node_bytes: float, advice: str, nodes: int = NODES) -> None:
    """Raise if the disk cannot hold `node_bytes` for each node. Call this before starting any."""
    disk = DiskReserve(directory)
    needed = nodes * node_bytes + disk.reserve_bytes()
    if disk.free_bytes() < needed:
        raise BenchError(
            f"{nodes} nodes with {node_bytes / MEGABYTE:,.0f} MB each need about {needed / MEGABYTE:,.0f} MB in "
            f"{directory}, where {disk.free_bytes() / MEGABYTE:,.0f} MB are free; {advice}, or set TMPDIR to a "
            "directory on another disk"
        )


@contextmanager
def running(name: str, partitions: int, nodes: int = NODES, program: Sequence[str] = PROGRAM) -> Iterator[LocalCluster]:
    """Run a cluster in a temporary directory named after `name`, and remove both afterwards."""
    with (
        TemporaryDirectory(prefix=f"rewind-{name}-", ignore_cleanup_errors=True) as directory,
        LocalCluster(
            Path(directory), nodes=nodes, partitions=partitions, port_base=free_port_base(nodes), program=program
        ) as cluster,
    ):
        cluster.start()
        cluster.wait_ready()
        yield cluster


def cpu_s_of(node: LocalNode) -> float:
    """Return the CPU time that a node's process and its children have used, or 0 if it is not running."""
    try:
        process = psutil.Process(node.pid)
        return cpu_seconds([process, *process.children(recursive=True)])
    except psutil.Error:
        return 0.0


def status_of(cluster: LocalCluster) -> Mapping[str, Any]:
    """Return the status of the cluster; raise if no node answers."""
    status = cluster.status()
    if status is None:
        raise BenchError("no node of the cluster answers any more; look for what else keeps this machine busy")
    return status
