"""The limits of fault tolerance. No fault exceeds them, because data loss would then be legitimate.

A replica is missing if its host has lost its data, if its vote or membership is corrupt, and while it has unrepaired
corruption. A majority of every partition's voters must remain, in every membership that any host might still use. Nor
may a majority of its next voters have a fault that their leader has not noticed, because it would promote them.
"""

from collections.abc import Iterator

from rewind_cluster.bootstrap import EVEN, ROTATED, BootstrapRecord
from rewind_cluster.errors import DamagedError
from rewind_cluster.names import CONTROL
from rewind_cluster.planning.control_group import next_control_step
from rewind_cluster.protocol.nodes import NodeInfo
from rewind_cluster.raft.membership import Membership
from rewind_node.storage.base.layout import INDEX_TABLES, LOG_PREFIX, RAFT, U16, unpack_state
from simulator.disk import Flip
from simulator.host import Host
from simulator.world import World

UNNOTICED_US = 250_000  # a heartbeat, and the way of its answer


def partition_of(flip: Flip) -> int:
    """Return the partition that a damaged row belongs to."""
    if flip.table.startswith(LOG_PREFIX):
        return int(flip.table.removeprefix(LOG_PREFIX))
    assert flip.table in (RAFT, *INDEX_TABLES)
    return int.from_bytes(flip.key[: U16.size])


def is_missing(host: Host, partition: int) -> bool:
    """Return whether a host's replica of a partition does not count, temporarily or permanently.

    A host that was wiped before the bootstrap can still enter the bootstrap record under its old ID, so it does not
    count until the bootstrap is over.
    """
    if host.lost or (host.wiped and host.world.bootstrap_record is None):
        return True
    if _has_damaged_row(host, partition):
        return True
    return host.node is not None and partition in host.node.state.repairs


def is_lost(host: Host, partition: int) -> bool:
    """Return whether a host's replica of a partition never comes back: its data or its vote has gone."""
    if host.lost:
        return True
    repair = host.node.state.repairs.get(partition) if host.node is not None else None
    return repair is not None and repair.unrepairable


def may_lose(world: World, host: Host) -> bool:
    """Return whether a host may lose all its data."""
    return all(may_miss(world, host, partition) for partition in range(world.shape.partitions + 1))


def may_lose_once_settled(world: World, host: Host) -> bool:
    """Return whether a host may lose all its data, because no membership is changing and each keeps its majority.

    `may_lose` also counts each previous membership, whose majority may be gone for good.
    """
    for partition in range(world.shape.partitions + 1):
        leader = world.leader(partition)
        if leader is None or (partition != CONTROL and _next_voters(world, partition)):
            return False
        newest = _stored(leader, partition)[0]
        voters = [each for each in world.hosts if _replica_id(each, partition) in newest.voters]
        is_settled = not newest.joint and all(_stored(each, partition)[:1] == [newest] for each in voters)
        if not is_settled or not has_majority(world, partition, newest, without=host):
            return False
    return True


def may_lose_together(world: World, hosts: list[Host]) -> bool:
    """Return whether several hosts of an elastic cluster may lose all their data at one instant."""
    for partition in range(world.shape.partitions + 1):
        whole = {_replica_id(host, partition) for host in world.hosts if host not in hosts}
        voter_sets = [voters for each in memberships(world, partition) for voters in each.voter_sets]
        if any(2 * len(whole & voters) <= len(voters) for voters in voter_sets):
            return False
        nodes = _next_voters(world, partition)
        faulty = _unnoticed_faults(world, partition) | {host.node_id for host in hosts}
        if 2 * len(nodes & faulty) > len(nodes):
            return False
    return True


def is_majority_without(world: World, hosts: list[Host]) -> bool:
    """Return whether the other hosts hold a majority of each partition, by the membership that one of them has."""
    others = [host for host in world.hosts if host not in hosts]
    for partition in range(world.shape.partitions + 1):
        whole = {_replica_id(host, partition) for host in others}
        known = [each for host in others for each in _stored(host, partition)[:1]]
        if not any(all(2 * len(whole & voters) > len(voters) for voters in each.voter_sets) for each in known):
            return False
    return True


def may_miss(world: World, host: Host, partition: int) -> bool:
    """Return whether a host's replica of a partition may be missing."""
    if not all(has_majority(world, partition, each, without=host) for each in memberships(world, partition)):
        return False
    nodes = _next_voters(world, partition)
    unnoticed = nodes & _unnoticed_faults(world, partition)
    return host.node_id not in nodes or 2 * len({*unnoticed, host.node_id}) < len(nodes)


def _unnoticed_faults(world: World, partition: int) -> set[str]:
    """Return the nodes that have just lost their disk, or whose replica has a damaged row."""
    lost = {node for node, at_us in world.lost_us.items() if world.now_us - at_us < UNNOTICED_US}
    return lost | {host.node_id for host in world.hosts if _has_damaged_row(host, partition)}


def _has_damaged_row(host: Host, partition: int) -> bool:
    return any(partition_of(flip) == partition for flip in host.engine.damaged_rows())


def _next_voters(world: World, partition: int) -> set[str]:
    """Return the nodes that are to vote in a partition, if its votes are about to change."""
    controller = world.leader(CONTROL)
    control = world.replica(controller, CONTROL) if controller is not None else None
    if control is None:
        return set()
    if partition != CONTROL:
        return set(control.map.placement(partition).nodes) if partition in control.map.moving else set()
    membership = control.raft.membership
    change = next_control_step(membership, control.map, membership.members, (), control.raft.replica)
    if change is None or not change.joint:
        return set()
    return {change.members[voter].node for voter in change.voter_sets[-1]}


def has_majority(world: World, partition: int, membership: Membership, without: Host | None = None) -> bool:
    """Return whether the replicas that are not missing, `without` one host's, are a majority of a membership."""
    if world.shape.elastic:
        whole = {_replica_id(host, partition) for host in world.hosts if host is not without}
        return all(2 * len(whole & voters) > len(voters) for voters in membership.voter_sets)
    left = {_identity(host) for host in world.hosts if host is not without and not is_missing(host, partition)}
    voters = [membership.members[voter].node for voter in membership.voters]
    return 2 * sum(voter in left for voter in voters) > len(voters)


def _replica_id(host: Host, partition: int) -> int | None:
    """Return the ID of a host's replica, None where there is none or some of it is damaged."""
    if _has_damaged_row(host, partition):
        return None
    replica = host.node.state.replicas.get(partition) if host.node is not None else None
    if replica is not None:
        return replica.raft.replica
    key = U16.pack(partition)
    value = host.engine.get(RAFT, key) if host.node is None and RAFT in host.engine.tables() else None
    return None if value is None else unpack_state(key, value).replica


def memberships(world: World, partition: int) -> Iterator[Membership]:
    """Yield the memberships of a partition that a host uses, or might use again."""
    bootstrap_record = world.bootstrap_record
    if bootstrap_record is None:
        nodes = [_prospect(host) for host in world.hosts if host.is_seed]
        for digit in (ROTATED, EVEN):  # which rule applies depends on the seeds' levels at the bootstrap
            record = BootstrapRecord(digit * 32, world.shape.partitions, world.shape.replication_factor, tuple(nodes))
            yield record.placement(partition)
        return
    if world.shape.elastic:
        leader = world.leader(partition)
        if leader is None:
            yield Membership({})  # the membership is unknown, so nothing may be lost
        else:
            yield from _stored(leader, partition)
        return
    stored = [found for host in world.hosts for found in _stored(host, partition)]
    yield from stored or [bootstrap_record.placement(partition)]


def _prospect(host: Host) -> NodeInfo:
    return NodeInfo(_identity(host), host.name, host.address, host.peer_address, host.address)


def _identity(host: Host) -> str:
    """Return a host's node ID, or a stand-in as long as it has none."""
    return host.node_id or host.name


def _stored(host: Host, partition: int) -> list[Membership]:
    replica = host.node.state.replicas.get(partition) if host.node is not None else None
    if replica is not None:
        found = [replica.raft.membership, replica.raft.previous_membership]
        return [membership for membership in found if membership is not None and membership.members]
    key = U16.pack(partition)
    value = host.engine.get(RAFT, key) if RAFT in host.engine.tables() else None
    if value is None:
        return []
    try:
        state = unpack_state(key, value)
    except DamagedError:
        return []
    packed = [state.membership, state.previous_membership]
    return [membership for each in packed if each and (membership := Membership.unpack(each)).members]
