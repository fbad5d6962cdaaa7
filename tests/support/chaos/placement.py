"""Replica placement according to a status document: whether it has converged, and which nodes take part in a copy."""

from typing import Any

from chaos.nodes import Cluster
from rewind_cluster.names import CONTROL

Status = dict[str, Any]

COPIES = "goes to "  # the prefix of a partition's `work` during a copy


def voters_of(row: dict[str, Any]) -> set[str]:
    """Return the nodes that vote in a partition, by its row in a status."""
    return {each["node"] for each in row["replicas"] if each["role"] != "learner"}


def misplaced(status: Status, cluster: Cluster) -> str:
    """Return why the placement has not converged, or "" if each partition has exactly its replicas."""
    if not cluster.mixed and status["work"]:  # in a mixed cluster nothing moves, and the work is the upgrade
        return "; ".join(status["work"])
    known = sorted(row["name"] for row in status["nodes"])
    if known != sorted(node.name for node in cluster.members):
        return f"the nodes are {', '.join(known)}"
    for row in status["partitions"]:
        voters = voters_of(row)
        if len(voters) != cluster.replicas or (row["partition"] != CONTROL and len(row["replicas"]) != len(voters)):
            roles = ", ".join(f"{each['node']} {each['role']}" for each in row["replicas"])
            return f"partition {row['partition']} has the replicas {roles}"
    return ""


def movers(status: Status) -> dict[str, str]:
    """Return the nodes that take part in a running copy, by role.

    This reads the partition's `work` ("goes to n4 61 %"), which is current. Replica roles are reported only once a
    second, which is too late.
    """
    for row in status["partitions"]:
        copies = row["work"] if (row["work"] or "").startswith(COPIES) else ""
        filled = [each["name"] for each in status["nodes"] if f" {each['name']} " in copies]
        if row["partition"] != CONTROL and filled and row["leader"]:
            leads = {each["partition"]: each["leader"] for each in status["partitions"]}
            parts = {"leads partition 0": leads[CONTROL], "is being filled": filled[0], "feeds it": row["leader"]}
            return {part: node for part, node in parts.items() if node}
    return {}
