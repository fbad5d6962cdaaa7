"""Convergence of an elastic cluster after the faults: members match the placement, and only they have data."""

from collections import Counter
from collections.abc import Iterator

from rewind_cluster import feature_levels
from rewind_cluster.cluster_map import ClusterMap
from rewind_cluster.control_records import NodeState
from rewind_cluster.names import CONTROL
from rewind_node.health.status import status
from rewind_node.storage.base.layout import RAFT, log_table, partition_range
from simulator.host import Host
from simulator.world import World


def unsettled(world: World) -> Iterator[str]:
    """Describe everything that has not converged yet."""
    leader = world.leader(CONTROL)
    if leader is None or leader.node is None or leader.node.state.map is None:
        yield "partition 0 has no leader"
        return
    cluster_map = leader.node.state.map
    if cluster_map.level < feature_levels.PROGRAM:
        yield f"the cluster has level {cluster_map.level}"
    yield from _nodes_left(world, cluster_map)
    yield from _members_left(world, cluster_map)
    if labelled := {host.node_id for host in world.hosts if host.labels.get("lead") == "no"} & cluster_map.nodes.keys():
        yield from _unwanted_leads(world, labelled)
    if labelled in (set(), cluster_map.nodes.keys()):
        yield from _uneven_leads(world, cluster_map)
    yield from _unspread(world, cluster_map)
    yield from _unsafe_machines(world, cluster_map)


def _nodes_left(world: World, cluster_map: ClusterMap) -> Iterator[str]:
    up = {host.node_id: host for host in world.hosts if host.node is not None}
    for node, info in cluster_map.nodes.items():
        if cluster_map.state(node) is not NodeState.ACTIVE:
            yield f"{info.name} ({node[:6]}) is {cluster_map.state(node)}"
        elif node not in up:
            yield f"{info.name} ({node[:6]}) is in the map and gone"
    for node, host in up.items():
        assert host.node is not None
        if CONTROL in host.node.state.repairs:
            yield f"{host.name} has a damaged replica of partition 0"
        if node in cluster_map.removed:
            yield f"{host.name} was removed and still runs"
        elif node not in cluster_map.nodes and cluster_map.node_named(host.node_name) is None:
            yield f"{host.name} is not let in"


def _members_left(world: World, cluster_map: ClusterMap) -> Iterator[str]:
    for partition in cluster_map.partitions:
        leader, placement = world.leader(partition), cluster_map.placement(partition)
        replica = world.replica(leader, partition) if leader is not None else None
        if replica is None:
            yield f"partition {partition} has no leader"
            continue
        if partition in cluster_map.moving:
            yield f"partition {partition} has not settled in its place {placement.index}"
        members = {member.node: each for each, member in replica.raft.membership.members.items()}
        if members != dict(placement.replicas):
            yield f"partition {partition} has the members {members} and should have {dict(placement.replicas)}"
        yield from _stores_left(world, partition, placement.nodes)
    control = world.leader(CONTROL)
    known = world.replica(control, CONTROL) if control is not None else None
    if known is not None:
        nodes = {member.node for member in known.raft.membership.members.values()}
        if nodes != cluster_map.nodes.keys():
            yield f"partition 0 has members on {sorted(nodes)}, and the nodes are {sorted(cluster_map.nodes)}"


def _stores_left(world: World, partition: int, nodes: tuple[str, ...]) -> Iterator[str]:
    for host in world.hosts:
        if host.node is not None and host.node_id not in nodes and _has_data(host, partition):
            yield f"{host.name} has data of partition {partition}, which is needed no more"


def _has_data(host: Host, partition: int) -> bool:
    return bool(host.engine.rows(log_table(partition)) or host.engine.rows(RAFT, *partition_range(partition)))


def _unspread(world: World, cluster_map: ClusterMap) -> Iterator[str]:
    """Yield the partitions, 0 included, that have two more voters in one zone than in another with a node to spare."""
    zones = {host.node_id: host.labels.get("zone") for host in world.hosts if host.node_id in cluster_map.nodes}
    for partition in (CONTROL, *cluster_map.partitions) if world.shape.zones else ():
        leader = world.leader(partition)
        replica = world.replica(leader, partition) if leader is not None else None
        if replica is None or (partition != CONTROL and cluster_map.is_pinned(partition)):
            continue
        membership = replica.raft.membership
        voters = {membership.members[voter].node for voter in membership.voters}
        counts = Counter(zones.get(node) for node in voters)
        if any(counts[zones[node]] + 2 <= max(counts.values()) for node in zones.keys() - voters):
            yield f"partition {partition} is not spread over the zones: its voters are in {dict(counts)}"


def _unsafe_machines(world: World, cluster_map: ClusterMap) -> Iterator[str]:
    """Yield the machines whose loss would cost a majority, unless that cannot be avoided and every node says so."""
    machines = {host.node_id: host.labels.get("host") for host in world.hosts if host.node_id in cluster_map.nodes}
    for partition in (CONTROL, *cluster_map.partitions) if world.shape.machines else ():
        if (leader := world.leader(partition)) is None:
            continue
        membership = world.replica(leader, partition).raft.membership
        counts = Counter(machines.get(membership.members[voter].node) for voter in membership.voters)
        ((machine, count),) = counts.most_common(1)
        if 2 * count < counts.total():
            continue
        risk = f"host {machine} holds a majority"
        if len(set(machines.values())) >= 3 and (partition == CONTROL or not cluster_map.is_pinned(partition)):
            yield f"{risk} of partition {partition}"
            continue
        for host in world.hosts:
            if host.node is not None and not any(risk in line for line in status(host.node.state)["notes"]):
                yield f"{host.name} does not say that {risk} of partition {partition}"


def _unwanted_leads(world: World, labelled: set[str]) -> Iterator[str]:
    """Yield the partitions, 0 included, that a node with the label `lead=no` leads although another voter lacks it."""
    for partition in range(world.shape.partitions + 1):
        if (leader := world.leader(partition)) is not None and leader.node_id in labelled:
            membership = world.replica(leader, partition).raft.membership
            if any(membership.members[voter].node not in labelled for voter in membership.voters):
                yield f"{leader.name} has the label lead=no, and leads partition {partition}"


def _uneven_leads(world: World, cluster_map: ClusterMap) -> Iterator[str]:
    """Yield a problem if one node leads two partitions more than another, unless a placement is pinned.

    Partition 0 counts if all nodes vote in it.
    """
    if any(map(cluster_map.is_pinned, cluster_map.partitions)):
        return
    leads = Counter(dict.fromkeys(cluster_map.nodes, 0))
    leads.update(host.node_id for partition in cluster_map.partitions if (host := world.leader(partition)))
    controller = world.leader(CONTROL)
    if len(world.replica(controller, CONTROL).raft.membership.voters) == len(cluster_map.nodes):
        leads[controller.node_id] += 1
    if max(leads.values()) - min(leads.values()) > 1:
        names = {cluster_map.nodes[node].name: count for node, count in leads.items() if node in cluster_map.nodes}
        yield f"leads are uneven: {names}"
