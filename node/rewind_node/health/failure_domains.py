"""Partitions that would lose their majority with one failure domain, such as a zone."""

from collections import Counter, defaultdict
from collections.abc import Sequence
from typing import NamedTuple

from rewind_cluster import levels
from rewind_cluster.cluster_map import ClusterMap
from rewind_cluster.control_records import NodeState
from rewind_cluster.names import CONTROL
from rewind_cluster.planning.obstacles import partition_list
from rewind_cluster.raft.quorum import majority
from rewind_cluster.status import PartitionStatus


class DomainRisks(NamedTuple):
    """Lines for the status: `attention` where the nodes allow a safe placement, `notes` where they do not."""

    attention: list[str]
    notes: list[str]


def domain_risks(cluster_map: ClusterMap, partitions: Sequence[PartitionStatus]) -> DomainRisks:
    """Return the domains that hold a majority of a partition's voters, by the outermost label that nodes have."""
    nodes = cluster_map.nodes.values()
    label = next((each for each in cluster_map.settings.spread if any(each in node.labels for node in nodes)), None)
    risks = DomainRisks([], [])
    if label is None:
        return risks
    domains = {node.id: node.labels[label] for node in nodes if label in node.labels}
    active = Counter(domains.get(node.id) for node in nodes if cluster_map.state(node.id) is NodeState.ACTIVE)
    found: dict[tuple[str, str], list[int]] = defaultdict(list)  # by domain and obstacle
    for row in partitions:
        voters = [replica["node_id"] for replica in row["replicas"] if replica["voter"]]
        for domain, count in Counter(domains[node] for node in voters if node in domains).items():
            if count >= majority(len(voters)) > 1:
                spare = len(voters) - majority(len(voters))
                safe_places = sum(size if each is None else min(size, spare) for each, size in active.items())
                too_few = f"to survive the loss of a {label}, they need nodes in three"
                obstacle = too_few if safe_places < len(voters) else _obstacle(cluster_map, row["partition"])
                found[domain, obstacle].append(row["partition"])
    for (domain, obstacle), numbers in found.items():
        line = f"{label} {domain} holds a majority of the voters of {partition_list(numbers)}"
        if obstacle:
            risks.notes.append(f"{line}: {obstacle}")
        else:
            is_moving = cluster_map.settings.balance or cluster_map.moving or numbers == [CONTROL]
            risks.attention.append(f"{line}: {'they are being spread' if is_moving else 'run: rewind balance'}")
    return risks


def _obstacle(cluster_map: ClusterMap, partition: int) -> str:
    """Return why a partition is not spread although there are enough domains, "" if nothing prevents it.

    Older leaders do not spread partition 0. An attention line would stop the very upgrade that ends this.
    """
    if cluster_map.level < levels.PLACES or (partition == CONTROL and cluster_map.possible_level() < levels.V0_3):
        return "they can be spread once the upgrade is complete"
    if partition != CONTROL and cluster_map.is_placed_by_hand(partition):
        return "they were placed by hand; `rewind balance` takes that back"
    return ""
