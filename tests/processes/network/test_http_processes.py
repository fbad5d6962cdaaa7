"""HTTP on a real node: health, metrics and status are accurate, and a flood of requests stops no append."""

import json
import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from typing import Any

import pytest
from real_nodes.append_load import append_load
from real_nodes.cluster import WAIT_MAX_S, RealCluster
from real_nodes.keyed_cluster import KeyedCluster
from real_nodes.recorded import Record
from waiting import until

import rewind
from rewind import NewEvent
from rewind_node.tools.local.local_cluster import HOST, LocalNode

pytestmark = pytest.mark.processes

FLOODERS = 8


def get(node: LocalNode, path: str, **headers: str) -> tuple[int, str]:
    with closing(HTTPConnection(HOST, node.port + 2, timeout=WAIT_MAX_S)) as connection:
        connection.request("GET", path, headers=headers)
        response = connection.getresponse()
        return response.status, response.read().decode()


def nodes_by(node: LocalNode) -> list[tuple[str, int | None, str]]:
    """Return names, process IDs and states of all nodes according to one."""
    status = json.loads(get(node, "/api/status")[1])
    return [(row["name"], row["pid"], row["state"]) for row in status["nodes"]]


def partitions_by(node: LocalNode) -> list[dict[str, Any]]:
    """Return the partitions according to one node. Its rows for those that it does not lead can be stale."""
    return json.loads(get(node, "/api/status")[1])["partitions"]


def holds_all(row: dict[str, Any]) -> bool:
    """Return whether a partition has a leader and two followers that hold all that is committed."""
    reported = sorted((replica["role"], replica["match"] == row["commit"]) for replica in row["replicas"])
    return reported == [("follower", True), ("follower", True), ("leader", True)]


def test_health_metrics_and_status_answer_on_every_node(served: RealCluster) -> None:
    with rewind.connect(served.url) as store:
        for number in range(20):
            store.append(f"order-{number}", NewEvent("OrderPlaced", b""))
    served.wait_synced()

    for node in served.nodes:
        assert get(node, "/livez") == (200, "ok\n")
        assert get(node, "/readyz") == (200, "ok\n")
        assert get(node, "/")[0] == 200
        assert get(node, "/nothing")[0] == 404
        code, metrics = get(node, "/metrics")
        assert code == 200
        assert "rewind_" in metrics
    up = [(node.name, node.pid, "up") for node in served.nodes]
    for node in served.nodes:
        until(lambda node=node: nodes_by(node) == up, "each node has heard of the others")
    until(lambda: all(map(holds_all, partitions_by(served.nodes[0]))), "each leader has reported full replicas")
    partitions = partitions_by(served.nodes[0])
    assert [row["partition"] for row in partitions] == [0, 1, 2, 3]


def test_a_node_without_a_majority_is_alive_and_not_ready_and_says_who_is_down(cluster: RealCluster) -> None:
    left, *others = cluster.nodes
    for node in others:
        cluster.kill(node)

    until(lambda: set(cluster.leaders().values()) == {None}, "the node that is left leads nothing any more")
    until(lambda: get(left, "/readyz")[0] == 503, "the node that is left is not ready")

    assert get(left, "/livez") == (200, "ok\n")
    assert "has no leader" in get(left, "/readyz")[1]
    assert nodes_by(left) == [("n1", left.pid, "up"), ("n2", None, "down"), ("n3", None, "down")]


def test_a_token_shows_the_events_of_its_context_until_it_is_removed(tmp_path: Path) -> None:
    largest, path = "x" * 2**20, "/api/event?context=ledger&stream="
    streams = ("far", "by")  # in two partitions, were the context not ordered
    with KeyedCluster(tmp_path, nodes=1) as cluster:
        (node,) = cluster.serve().nodes
        cluster.admin("context", "create", "ledger", "--ordered")
        with rewind.connect(f"rewind://{cluster.servers}/ledger", credentials=cluster.key) as store:
            for stream in streams:
                store.append(stream, NewEvent("Booked", largest.encode()))

        token = cluster.admin("token", "add", "support", "--read", "ledger").strip()
        bearer = {"Authorization": f"Bearer {token}"}
        until(lambda: get(node, "/api/contexts", **bearer) == (200, '{"contexts":["ledger"]}'), "it is known")

        assert all(json.loads(get(node, path + stream, **bearer)[1])["text"] == largest for stream in streams)
        assert get(node, path + "far")[0] == 401
        assert get(node, "/api/streams", **bearer)[0] == 403
        cluster.admin("token", "remove", "support")
        until(lambda: get(node, path + "far", **bearer)[0] == 401, "the token is refused")
    assert "a token reads a context" in node.log_file.read_text()
    assert token not in node.log_file.read_text()


@contextmanager
def flood(node: LocalNode) -> Iterator[list[int]]:
    """Send requests as fast as a node answers, over many connections, and yield the list of status codes."""
    codes: list[int] = []
    over = threading.Event()

    def ask() -> None:
        while not over.is_set():
            with (
                suppress(OSError, HTTPException),
                closing(HTTPConnection(HOST, node.port + 2, timeout=5)) as connection,
            ):
                for path in ("/api/status", "/metrics", "/livez") * 10 + ("/api/streams",):
                    connection.request("GET", path)
                    response = connection.getresponse()
                    response.read()
                    codes.append(response.status)

    threads = [threading.Thread(target=ask) for _ in range(FLOODERS)]
    for thread in threads:
        thread.start()
    try:
        yield codes
    finally:
        over.set()
        for thread in threads:
            thread.join()


@pytest.mark.asyncio
async def test_a_flood_of_requests_does_not_stop_appends(served: RealCluster) -> None:
    record = Record()

    async with append_load(served.url, record) as load:
        await load.go_on(200)
        with flood(served.leader(1)) as codes:
            for answered in (100, 300, 500):
                await load.until(lambda answered=answered: len(codes) > answered, "the flood goes on")
                await load.go_on(300)

    assert record.failures == []
