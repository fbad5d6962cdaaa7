"""The scenarios of `retention.py appends` and `retention.py defrag`: the cost of removing deleted data."""

import sys
import time
from collections.abc import Callable, Sequence
from itertools import count, cycle, islice
from random import randbytes

from own_cluster import MEGABYTE, NODES, running, status_of
from programs import say

import rewind
from maintenance import timed_node
from maintenance.steady_load import SLICE_S, SteadyLoad, figures_between
from rewind.bench.fleet import BenchError
from rewind.bench.plan import Target
from rewind.cli.cluster_operator import ClusterOperator, Operation
from rewind.urls import parse_target
from rewind_cluster.names import CONTROL
from rewind_node.core.retention import STEP_US
from rewind_node.local.local_cluster import LocalCluster, LocalNode
from rewind_node.storage.data_directory import SHARD
from rewind_node.storage.defrag import draft_path
from rewind_node.storage.lmdb_reader import DATA_FILE

CONTEXT = "clicks"
EVENT_BYTES = 256
LARGE_EVENT_BYTES = 1_000_000  # Large events fill a node at the speed of its disk.
PHASE_S = STEP_US / 1e6  # A phase is one step of retention, so it has one watermark and one compaction per partition.
# The limit is low, so that events expire from the first step on. It does not change the work for each event.
MAX_EVENTS = 10
AFTERWARDS_S = 3.0  # The old file is closed after the switch, and freeing its blocks may stall the disk.
POLL_S = 0.2
WAIT_MAX_S = 120.0
WAIT_MAX_S_PER_MB = 0.5  # This allows for a throttled copy on a slow machine.
TIMED_NODE = (sys.executable, "-P", timed_node.__file__)
PHASES = ("nothing expires", "retention", "retention and defragmentation")


def measure_phases(rate: float | None, partitions: int, megabytes: int) -> dict[str, dict[str, float]]:
    """Return the figures of one load on a new cluster in each of `PHASES`, which follow each other.

    No event expires in the first two steps of a new policy. `megabytes` of other data make the defragmentations last.
    """
    with running("retention", partitions) as cluster, rewind.connect(cluster.servers, timeout=WAIT_MAX_S) as store:
        _fill(store, [f"large-{number}" for number in range(16 * partitions)], megabytes)
        store.create_context(CONTEXT)
        store.set_retention(CONTEXT, max_events=MAX_EVENTS)
        with SteadyLoad(Target(cluster.servers, CONTEXT, None), rate, EVENT_BYTES) as load:
            expiring_s = _wait(lambda: bool(store.deletions().waiting), "events expire") - SLICE_S
            time.sleep(PHASE_S - SLICE_S)
            _set(cluster, "defrag-every", "1s")
            copying_s = _wait(lambda: any(map(_is_defragmenting, cluster.nodes)), "a defragmentation begins")
            time.sleep(PHASE_S + SLICE_S)
            slices = load.end()
    starts_s = (expiring_s - PHASE_S, expiring_s, copying_s)
    return {name: figures_between(slices, at_s, at_s + PHASE_S) for name, at_s in zip(PHASES, starts_s, strict=True)}


def measure_defragmentation(megabytes: int, replicas: int, rate: float, copy_share: int) -> dict[str, dict[str, float]]:
    """Fill a partition on the node that leads partition 0, and return the figures of that node's defragmentation.

    With one replica, the other two nodes stay empty. They still elect a new leader of partition 0 if that node stalls.
    """
    timeout_s = WAIT_MAX_S + WAIT_MAX_S_PER_MB * megabytes
    with (
        running("defrag", NODES, program=TIMED_NODE) as cluster,
        rewind.connect(cluster.servers, timeout=WAIT_MAX_S) as store,
    ):
        _set(cluster, "replicas", str(replicas))
        _set(cluster, "copy-share", f"{copy_share}%")
        _wait(lambda: _is_settled(cluster, replicas), f"each partition has {replicas} replicas")
        node, partition = _leader_of_two(cluster)
        stream, doomed = islice((name for name in map(str, count()) if store.partition_of(name) == partition), 2)
        say(f"appending {megabytes:,} MB to partition {partition}")
        _fill(store, [stream], megabytes)
        store.append(doomed, rewind.NewEvent("Happened", b""))
        store.delete_stream(doomed)
        _wait(lambda: _is_compacted(cluster), "it is compacted", timeout_s)
        terms = _terms(cluster)
        if replicas == 1 and status_of(cluster)["partitions"][CONTROL]["leader"] != node.name:
            raise BenchError(f"{node.name} has lost the leadership of partition 0 while it was filled; run again")
        with SteadyLoad(Target(cluster.servers, "default", None), rate, EVENT_BYTES) as load:
            _set(cluster, "defrag-every", "1s")
            say(f"{node.name} defragments")
            _wait(lambda: timed_node.SECONDS in timed_node.figures_of(node.directory), "it ends", timeout_s)
            time.sleep(AFTERWARDS_S)
            slices = load.end()
        figures = {"file, MB": (node.directory / SHARD / DATA_FILE).stat().st_size / MEGABYTE}
        figures |= timed_node.figures_of(node.directory) | {"elections": _terms(cluster) - terms}
    return {"defragmentation": figures, "appends meanwhile": figures_between(slices, 0.0, float("inf"))}


def _fill(store: rewind.Store, streams: Sequence[str], megabytes: int) -> None:
    data = randbytes(LARGE_EVENT_BYTES)  # noqa: S311 - This is no secret.
    for stream in islice(cycle(streams), megabytes * MEGABYTE // LARGE_EVENT_BYTES):
        store.append(stream, rewind.NewEvent("Happened", data))


def _set(cluster: LocalCluster, name: str, value: str) -> None:
    with ClusterOperator(parse_target(cluster.servers, None, WAIT_MAX_S)) as operator:
        operator.operate(Operation("set", {"name": name, "value": value}), dry_run=False)


def _wait(condition: Callable[[], bool], description: str, timeout_s: float = WAIT_MAX_S) -> float:
    """Wait until a condition holds, and return the time."""
    give_up_s = time.monotonic() + timeout_s
    while not condition():
        if time.monotonic() > give_up_s:
            raise BenchError(f"waited {timeout_s:.0f} s until {description}; is the disk full, or the machine busy?")
        time.sleep(POLL_S)
    return time.monotonic()


def _is_compacted(cluster: LocalCluster) -> bool:
    """Ask the status, because `deletions()` counts as a read, and reads make the nodes throttle their compactions."""
    return any(row["stage"] == "defrag" for row in status_of(cluster)["deletions"]["waiting"])


def _is_defragmenting(node: LocalNode) -> bool:
    return draft_path(node.directory / SHARD).exists()


def _is_settled(cluster: LocalCluster, replicas: int) -> bool:
    """Return whether each node leads one data partition, which has so many replicas."""
    rows = [row for row in status_of(cluster)["partitions"] if row["partition"] != CONTROL]
    is_spread = {row["leader"] for row in rows} == {node.name for node in cluster.nodes}
    return is_spread and all(len(row["replicas"]) == replicas for row in rows)


def _leader_of_two(cluster: LocalCluster) -> tuple[LocalNode, int]:
    """Return the leader of partition 0, and a data partition that it leads too."""
    leaders = {row["partition"]: row["leader"] for row in status_of(cluster)["partitions"]}
    name = leaders.pop(CONTROL)
    return cluster.node(name), next(partition for partition, leader in leaders.items() if leader == name)


def _terms(cluster: LocalCluster) -> int:
    """Return the sum of all partitions' terms, which each election raises."""
    return sum(row["term"] for row in status_of(cluster)["partitions"])
