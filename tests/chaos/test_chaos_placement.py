"""Reading replica placement from a status document, which the verdict and the moving faults wait on."""

from pathlib import Path
from typing import Any

import pytest
from chaos.nodes import ChaosNode, Cluster
from chaos.placement import misplaced, movers


@pytest.fixture
def cluster(tmp_path: Path) -> Cluster:
    """Return a cluster of three nodes and a spare machine."""
    nodes = [ChaosNode(f"n{number}", number, tmp_path, spare=number == 4) for number in (1, 2, 3, 4)]
    return Cluster(nodes, 1, None, None)


def status_of(partition: dict[str, str], work: str = "", *, nodes: str = "n1 n2 n3") -> dict[str, Any]:
    """Return a status in which partition 1 has these replicas, by node, the first of which leads."""
    every = {"n1": "follower", "n2": "leader", "n3": "follower"}
    return {
        "work": [work] if work else [],
        "nodes": [{"name": name} for name in nodes.split()],
        "partitions": [
            {
                "partition": number,
                "work": work or None,
                "leader": next((node for node, role in replicas.items() if role == "leader"), None),
                "replicas": [{"node": node, "role": role} for node, role in replicas.items()],
            }
            for number, replicas in enumerate([every, partition])
        ],
    }


WHOLE = {"n1": "leader", "n2": "follower", "n3": "follower"}


@pytest.mark.parametrize(
    ("status", "complaint"),
    [
        (status_of(WHOLE), ""),
        (status_of(WHOLE, "n4 leaves"), "n4 leaves"),
        (status_of(WHOLE, nodes="n1 n2 n2 n3"), "the nodes are n1, n2, n2, n3"),
        (
            status_of({"n1": "leader", "n2": "follower"}),
            "partition 1 has the replicas n1 leader, n2 follower",
        ),
        (
            status_of({**WHOLE, "n4": "learner"}),
            "partition 1 has the replicas n1 leader, n2 follower, n3 follower, n4 learner",
        ),
    ],
    ids=["whole", "work", "a former node", "one too few", "one too many"],
)
def test_replicas_are_in_place_once_each_partition_has_as_many_as_it_should_and_nothing_moves(
    cluster: Cluster, status: dict[str, Any], complaint: str
) -> None:
    assert misplaced(status, cluster) == complaint


def test_an_upgrade_that_is_not_over_is_not_waited_for(cluster: Cluster) -> None:
    mixed = Cluster(cluster.nodes, 1, None, None, another=Path("rewind-node"))

    assert misplaced(status_of(WHOLE, "n3 runs 0.1: upgrade all nodes"), mixed) == ""


def test_the_nodes_of_a_copy_are_found_by_role() -> None:
    copying = status_of(WHOLE, "goes to n4 61 %", nodes="n1 n2 n3 n4")
    copied = status_of(WHOLE, "will leave n3 ", nodes="n1 n2 n3 n4")

    assert movers(copying) == {"leads partition 0": "n2", "is being filled": "n4", "feeds it": "n1"}
    assert movers(copied) == {}


def test_a_node_added_later_uses_the_initial_seeds_and_replication_factor(cluster: Cluster) -> None:
    flags = cluster._flags(cluster.node("n4"))

    assert flags[flags.index("--seeds") + 1].count(",") == 2
    assert flags[flags.index("--replication-factor") + 1] == "3"
