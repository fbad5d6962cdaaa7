"""Readiness of this node, as reported by `/readyz`.

A node is ready when it holds every replica that it is meant to have or to take over, and the leaders have confirmed
that these have caught up. Orchestrators stop the next node on this signal. So readiness needs the leaders' explicit
confirmations (`rewind_node.state.in_sync`), which expire. But it does not fail because another node is down.

`/readyz?peers` also fails for a minute after another node has vanished. An orchestrator asks only a node's own machine
whether it is ready. If that machine loses power, the node counts as ready until the machine is given up, and a second
node may be stopped meanwhile. The survivors know better, so they report the loss as their own.

A node has *vanished* if its connection is down or its reports have stopped for 5 s, unless it got SIGTERM or was
removed. The minute counts from when it was last ready, so a crash loop does not prolong it. A survivor that restarts
forgets the loss.

A node is also unready while it is outdated, shutting down, or out of disk space or file descriptors, and, among three
or more, while it cannot reach a majority, which may be continuing without it. After a start, it waits for a leader in
each of its partitions. A replica that is arriving in a rebalance does not count, but one that is leaving counts while
it votes. If a partition loses its majority because nodes hang, the remaining nodes can be unready for two seconds.
"""

from rewind_cluster.control_records import NodeState
from rewind_cluster.names import CONTROL
from rewind_cluster.raft.options import US_PER_MS
from rewind_cluster.raft.quorum import majority
from rewind_cluster.util.formatting import partition_list
from rewind_node.access.overview import handshake_failure_lines
from rewind_node.health.reverts import revert_reasons
from rewind_node.health.work import display_names
from rewind_node.network.peers import REPORT_AGE_MAX_US
from rewind_node.partition.replica import Replica
from rewind_node.state import State
from rewind_node.state.in_sync import FRESH_US

NOT_ADDED = "this node is not a member of the cluster yet: the leader of partition 0 has to add it"
VANISHED_US = 60_000_000  # Kubernetes gives a silent machine up after 50 s, and checks for that every 5 s.


def reasons_not_ready(state: State) -> list[str]:
    """Return why this node is not ready, a line each."""
    if state.bootstrap_record is None:
        return handshake_failure_lines(state) + [
            f"waiting to bootstrap or join a cluster: {line}" for line in state.bootstrap_blockers
        ]
    lines = [line for line in (*revert_reasons(state), state.joining, state.conflict) if line]
    if state.draining:
        lines.append("this node is shutting down and transferring its leaderships")
    if state.storage_full:
        lines.append("too little free disk space: appends are refused; free some")
    if refusing := sorted(number for number, replica in state.replicas.items() if replica.raft.lacks_room):
        lines.append(
            f"no room for the entries of {partition_list(refusing)}, so deletions there do not reach this node: "
            'give it more disk space, or see "A full node is behind" in the runbook'
        )
    if state.out_of_descriptors:
        lines.append("too few free file descriptors: new clients are refused; close idle ones, or raise LimitNOFILE")
    lines += [
        f"partition {repair.partition}: the replica here is under quarantine: {repair.description}"
        for repair in state.repairs.values()
        if not repair.is_stopped
    ]
    return lines if state.joining or state.write_counts.outdated else lines + _replica_reasons(state)


def vanished_peers(state: State) -> list[str]:
    """Return a line for each node that was ready within the last minute, and has fallen silent without shutting down.

    The minute counts from the node's last report as ready, so one that keeps crashing as it starts does not renew it.
    """
    current = state.peers.current_reports(state.now_us)
    return [
        f"node {state.name_of(node)} has vanished without shutting down: stop no other node now"
        for node, report in state.peers.reports.items()
        if node not in current
        and report.status.state != "draining"
        and report.ready_us is not None
        and state.now_us - report.ready_us < VANISHED_US
        and not _is_decommissioned(state, node)
    ]


def _is_decommissioned(state: State, node: str) -> bool:
    """Return whether a node has handed everything over. It may exit before this node learns of its removal."""
    cluster_map = state.cluster_map
    is_empty = cluster_map.is_empty(node) and node not in _control_voters(state)
    return is_empty and cluster_map.state(node) is NodeState.LEAVING


def _control_voters(state: State) -> set[str]:
    return {member.node for member in state.membership(CONTROL).members.values() if member.voter}


def confirmation_lifetime_us(state: State) -> int:
    """Return for how long a leader's confirmation keeps this node ready: long enough for an election."""
    return FRESH_US + 2 * state.options.election_timeout_ms * US_PER_MS


def renew_without_quorum(state: State) -> None:
    """Renew the confirmations of partitions that have lost their quorum, so that this node stays ready.

    Such a partition has no leader to confirm the replica here. But it commits nothing either, so a replica that was in
    sync cannot fall behind.

    A voter counts as down only if neither this node nor any node that reports to it hears from that voter. Together
    they must be a majority of the cluster, because otherwise this node could be the isolated one.
    A cluster of two is exempt: each partition has one voter, so none can advance without its replica here.
    """
    reports = state.peers.current_reports(state.now_us)
    # Do nothing if this node reaches no majority. The second comparison exempts clusters of one or two nodes.
    if state.map is None or len(reports) + 1 < majority(len(state.map.nodes)) < len(state.map.nodes):
        return
    # A node that hangs counts as down only once its report has expired, and a confirmation may expire before that.
    age_max_us = max(confirmation_lifetime_us(state), REPORT_AGE_MAX_US + FRESH_US)
    for partition, confirmation in state.sync.own.items():
        if partition not in state.replicas or state.now_us - confirmation.at_us > age_max_us:
            continue
        voters = {member.node for member in state.membership(partition).members.values() if member.voter}
        down = {node for node in voters - {state.me.id} if all(node in each.unheard for each in reports.values())}
        # A voter that still reports to this node counts as up, even if no other node can reach it.
        if len(voters - (down - reports.keys())) < majority(len(voters)):
            state.sync.own[partition] = confirmation._replace(at_us=state.now_us)


def _replica_reasons(state: State) -> list[str]:
    if state.me.id not in state.cluster_map.nodes:
        return [*handshake_failure_lines(state), NOT_ADDED]
    unconfirmed = [each for each in _assigned(state) if each not in state.repairs and not _has_caught_up(state, each)]
    leaderless = [each for each in unconfirmed if each in state.replicas and not state.leaders.of(each)[1]]
    leaders = {state.leaders.of(partition)[1] for partition in state.replicas} - {"", state.me.id}
    # A leader whose messages arrive here may still refuse this node's connection, because of its key.
    lines = handshake_failure_lines(state) if unconfirmed or not all(map(state.peers.is_up, leaders)) else []
    if unconfirmed and (unconnected := _unconnected(state)):
        lines.append(f"no connection to {unconnected}: check that they are running, and that no firewall blocks them")
    lines += [f"partition {partition} has no leader that this node knows of" for partition in leaderless]
    rebuilding = {number: each for number, each in state.replicas.items() if each.is_rebuilding and _is_voter(each)}
    if behind := [each for each in unconfirmed if each not in leaderless and each not in rebuilding]:
        lines.append(f"catching up in {partition_list(behind)}")
    if rebuilding:
        applied = sum(each.applied for each in rebuilding.values())
        percent = 100 * applied // max(1, sum(each.raft.log.last_index for each in rebuilding.values()))
        lines.append(f"votes in {partition_list(sorted(rebuilding))}, but is still building indexes: {percent} %")
    return lines + [f"taking over from {name}: {partition_list(left)} to go" for name, left in takeovers(state).items()]


def _assigned(state: State) -> list[int]:
    """Return the partitions that depend on this node's replica. One that is moving away counts while it still votes."""
    cluster_map, me = state.cluster_map, state.me.id
    data = [
        partition
        for partition in cluster_map.partitions
        if me in cluster_map.converged(partition).replicas
        and (me in cluster_map.placement(partition).replicas or _is_voter(state.replicas.get(partition)))
    ]
    return [CONTROL, *data]


def _is_voter(replica: Replica | None) -> bool:
    return replica is not None and replica.raft.replica in replica.raft.membership.voters


def _has_caught_up(state: State, partition: int) -> bool:
    replica, confirmation = state.replicas.get(partition), state.sync.own.get(partition)
    if replica is None or confirmation is None or state.now_us - confirmation.at_us > confirmation_lifetime_us(state):
        return False
    return (partition == CONTROL or _is_voter(replica)) and replica.applied >= confirmation.commit


def takeovers(state: State) -> dict[str, list[int]]:
    """Return the partitions still to take over from a node with the same name, or from one that this node replaces."""
    cluster_map, me = state.cluster_map, state.me
    if cluster_map.state(me.id) is NodeState.LEAVING:
        return {}
    found: dict[str, list[int]] = {}
    control_voters = _control_voters(state)
    for other in cluster_map.nodes.values():
        if other.id == me.id or (other.name != me.name and cluster_map.successor(other.id) != me.id):
            continue
        remaining = [CONTROL] if other.id in control_voters else []
        for partition in cluster_map.partitions:
            replicas = cluster_map.converged(partition).replicas
            # The replica here may have come from a third node, so that the former disk still votes beside it.
            is_replaced = me.id in replicas and (other.name != me.name or other.id not in replicas)
            if not is_replaced and cluster_map.may_be_on(partition, other.id):
                remaining.append(partition)
        if remaining:
            name = f"the former {other.name}" if other.name == me.name else other.name
            found[name] = sorted({*found.get(name, ()), *remaining})
    return found


def _unconnected(state: State) -> str:
    names = display_names(state.cluster_map)
    return ", ".join(sorted(names[node] for node in names if node != state.me.id and not state.peers.is_up(node)))
