"""Bootstrap and joining with real processes: exactly one cluster forms, whatever the order of starts and crashes."""

import shutil
from collections.abc import Callable, Sequence
from pathlib import Path

import pytest
from real_nodes.cluster import RealCluster
from real_nodes.program import RealProgram, flags_of
from waiting import until

import rewind
from rewind import NewEvent
from rewind_node.tools.local.demo import free_port_base
from rewind_node.tools.local.local_cluster import PORTS_PER_NODE, LocalNode, readiness_problem

pytestmark = pytest.mark.processes


def cluster_ids(cluster: RealCluster) -> set[str | None]:
    return {(cluster.status_of(node) or {}).get("cluster_id") for node in cluster.nodes}


def wait_waiting(cluster: RealCluster, number: int) -> None:
    """Wait until a node says that it waits for the others: it is up and has not bootstrapped."""
    node = cluster.nodes[number]
    until(
        lambda: "waiting to bootstrap or join" in (readiness_problem(node) or ""),
        f"{node.name} waits for the other seeds",
    )


def has_all_replicas(cluster: RealCluster, node: LocalNode) -> bool:
    """Return whether a node says that it is up and has a replica of each data partition, and that nothing moves."""
    status = cluster.status_of(node) or {"nodes": [], "partitions": [], "work": []}
    held = [row["replicas"] for row in status["nodes"] if row["name"] == node.name and row["state"] == "up"]
    return not status["work"] and held == [len(status["partitions"]) - 1]  # partition 0 is not counted


@pytest.mark.parametrize("order", [(2, 1, 0), (0, 2, 1)])
def test_seeds_bootstrap_one_cluster_though_each_is_killed_and_restarted_on_the_way(
    make_cluster: Callable[..., RealCluster], order: Sequence[int]
) -> None:
    cluster = make_cluster()
    for number in order[:2]:
        cluster.start_node(cluster.nodes[number])
        wait_waiting(cluster, number)
        cluster.kill(cluster.nodes[number])
        cluster.start_node(cluster.nodes[number])

    # The last seed completes the set. The bootstrapping node dies as soon as any node knows of a cluster.
    cluster.start_node(cluster.nodes[order[2]])
    until(lambda: cluster_ids(cluster) - {None} != set(), "a cluster is bootstrapped")
    cluster.kill(cluster.nodes[0])
    cluster.start_node(cluster.nodes[0])
    cluster.wait_serving()

    until(lambda: None not in cluster_ids(cluster), "every node knows its cluster")
    assert len(cluster_ids(cluster)) == 1
    with rewind.connect(cluster.url) as store:
        assert store.append("order-1", NewEvent("OrderPlaced", b"")).version == 1


def test_a_wiped_seed_bootstraps_nothing_and_is_filled_by_the_others(cluster: RealCluster) -> None:
    before = cluster_ids(cluster)
    wiped = cluster.nodes[0]  # the first seed: the one that bootstrapped
    with rewind.connect(cluster.url) as store:
        store.append("order-1", NewEvent("OrderPlaced", b""))
        cluster.terminate(wiped)
        shutil.rmtree(wiped.directory)

        cluster.start_node(wiped)
        until(lambda: has_all_replicas(cluster, wiped), "the wiped node has its replicas again")
        result = store.append("order-1", NewEvent("OrderPaid", b""))

    assert result.version == 2
    assert cluster_ids(cluster) == before
    with rewind.connect(f"rewind://{wiped.address}/default") as store:
        assert [event.type for event in store.read("order-1")] == ["OrderPlaced", "OrderPaid"]


def test_a_late_fourth_node_joins_and_leads_clients_to_the_others(
    cluster: RealCluster, start_program: Callable[..., RealProgram], tmp_path: Path
) -> None:
    base = cluster.nodes[-1].port + 10
    seeds = ",".join(node.peer_address for node in cluster.nodes)

    late = start_program(*flags_of(base, tmp_path / "n4", name="n4", seeds=seeds, partitions="3"))
    until(
        lambda: (
            {"n4": "up"}.items()
            <= {row["name"]: row["state"] for row in (cluster.status() or {"nodes": []})["nodes"]}.items()
        ),
        "the cluster lists n4 as up",
    )
    with rewind.connect(cluster.url) as store:
        store.create_context("late", ordered=True)
    with rewind.connect(f"rewind://127.0.0.1:{base}/late") as store:
        result = store.append("order-1", NewEvent("OrderPlaced", b""))

    assert result.version == 1
    until(
        lambda: any(
            (row["node"], row["role"]) == ("n4", "learner")
            for row in (cluster.status() or {"partitions": [{"replicas": []}]})["partitions"][0]["replicas"]
        ),
        "n4 learns partition 0",
    )
    assert late.terminate() == 0


def test_a_sole_seed_that_bootstraps_on_a_new_disk_gives_that_up_when_its_cluster_is_back(
    start_program: Callable[..., RealProgram], tmp_path: Path
) -> None:
    base = free_port_base(3)

    def start(number: int) -> RealProgram:
        name = f"n{number}"
        return start_program(
            *flags_of(base + PORTS_PER_NODE * (number - 1), tmp_path / name, name, seeds=f"127.0.0.1:{base + 1}")
        )

    def has_grown() -> bool:
        # Three voters are not enough: during joint consensus the seed alone is still the majority of the old voters.
        status = store.status()
        voters = {sum(each["voter"] and each["in_sync"] for each in row["replicas"]) for row in status["partitions"]}
        return voters == {3} and status["well"] and not status["work"]

    nodes = [start(number) for number in (1, 2, 3)]
    with rewind.connect(f"rewind://127.0.0.1:{base}", timeout=60) as store:
        store.append("order-1", NewEvent("OrderPlaced", b""))
        until(has_grown, "the cluster has grown")
    for node in nodes:
        node.kill()
    shutil.rmtree(tmp_path / "n1")
    seed = start(1)
    seed.wait_until(None)

    start(2), start(3)

    until(lambda: seed.output.count("joined a cluster") == 2, "the seed joins its cluster")
    with rewind.connect(f"rewind://127.0.0.1:{base}", timeout=60) as store:
        assert [event.type for event in store.read("order-1")] == ["OrderPlaced"]
