"""`rewind-node dump` on a real node's data: one object per line, and never while the node runs."""

import json
import subprocess
from base64 import b64decode
from collections.abc import Callable
from pathlib import Path

import msgpack
import pytest
from real_nodes.cluster import RealCluster

import rewind
from rewind import NewEvent
from rewind_node.tools.local.local_cluster import PROGRAM

pytestmark = pytest.mark.processes


def dump(directory: Path, *options: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run([*PROGRAM, "dump", str(directory), *options], capture_output=True, text=True, check=False)


def test_a_dump_is_one_object_per_line_and_only_of_a_stopped_node(make_cluster: Callable[..., RealCluster]) -> None:
    cluster = make_cluster(nodes=1, partitions=1).serve()
    with rewind.connect(cluster.url) as store:
        event = NewEvent("OrderPlaced", b"", id=None)
        store.append("order-1", [event, event])
    (node,) = cluster.nodes

    running = dump(node.directory)
    cluster.kill(node)
    stopped = dump(node.directory)

    assert (running.returncode, running.stdout, running.stderr.count("\n")) == (4, "", 1)
    assert stopped.returncode == 0
    lines = [json.loads(line) for line in stopped.stdout.splitlines()]
    assert {line["kind"] for line in lines} == {"state", "entry"}
    (append,) = [append for line in lines for append in line.get("appends", ())]
    assert (append["stream"], append["version"], len(append["ids"])) == ("order-1", 1, 2)
    assert "events" not in append


def test_a_dump_has_the_events_on_request(make_cluster: Callable[..., RealCluster]) -> None:
    cluster = make_cluster(nodes=1, partitions=1).serve()
    with rewind.connect(cluster.url) as store:
        store.append("order-1", [NewEvent("Placed", b"\xff", metadata={"kind": "damage"}), NewEvent("Paid", b"")])
    (node,) = cluster.nodes
    cluster.kill(node)

    result = dump(node.directory, "--events")

    assert result.returncode == 0
    (append,) = [append for line in result.stdout.splitlines() for append in json.loads(line).get("appends", ())]
    placed, paid = append["events"]
    assert (placed["type"], b64decode(placed["data_base64"])) == ("Placed", b"\xff")
    assert msgpack.unpackb(b64decode(placed["metadata_base64"])) == {"kind": "damage"}
    assert paid == {"type": "Paid", "data_base64": "", "metadata_base64": ""}
    assert dump(node.directory, "--events", "--search", "x").returncode == 2
