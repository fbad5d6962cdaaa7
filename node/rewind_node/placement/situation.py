"""What the controller knows of the cluster, put together for the planner."""

from collections.abc import Iterator

from rewind_cluster.names import CONTROL
from rewind_cluster.peer_messages import ReplicaReport
from rewind_cluster.planning.layout import Situation
from rewind_cluster.raft.messages import ReplicaId
from rewind_node.placement.readiness import HEIR_LAG_MAX, complete_replicas
from rewind_node.placement.reporting import own_replicas
from rewind_node.placement.silences import SILENT_US
from rewind_node.state import State


def current_situation(state: State) -> Situation:
    """Return the situation of the cluster as this node knows it, for `next_changes`, `changes_for` and `obstacles`.

    The leader of partition 0 decides by it. Any other node may show what follows from it: it knows the same map and the
    same reports, but may have counted silences for longer. It is made anew at each call, in some 10 us a partition, and
    reads neither disk nor network. There must be a map: `state.map` is none before the node belongs to a cluster.
    """
    assert state.map is not None
    others = [node for node in state.map.nodes if node != state.me.id]
    room = {node: report.room for node, report in state.peers.reports.items() if report.room is not None}
    if state.room is not None:
        room[state.me.id] = state.room
    sizes: dict[int, int] = {}
    lost: list[tuple[int, ReplicaId]] = []
    for row in _rows(state):
        if row.bytes is not None:
            sizes[row.partition] = max(sizes.get(row.partition, 0), row.bytes)
        if row.lost:
            lost.append((row.partition, ReplicaId(row.replica)))
    running = {link.node.id: link.node.level for link in state.peers.carriers if link.node is not None}
    return Situation(
        state.map,
        [member.node for member in state.membership(CONTROL).members.values()],
        silent_us=state.silences.of(others, state.now_us),
        room=room,
        full={*state.peers.full, *([state.me.id] if state.storage_full else [])},
        sizes=sizes,
        complete=set(_complete(state)),
        lost=lost,
        pace=state.pace.bytes_per_s,
        unconfirmed=[node for node in others if running.get(node) != state.map.nodes[node].level],
        cuts=_cuts(state),
    )


def _cuts(state: State) -> set[tuple[str, str]]:
    """Return the pairs of nodes that are both heard here, but not by each other."""
    heard = state.peers.current_reports(state.now_us)
    return {(one, other) for one in heard for other in state.peers.cut_off_from(one) if one < other and other in heard}


def _complete(state: State) -> Iterator[tuple[int, ReplicaId]]:
    """Yield the replicas that have the log but for its last entries, by the word of their leaders."""
    assert state.map is not None
    for partition, replica in state.replicas.items():
        if replica.leading:
            yield from ((partition, each) for each in complete_replicas(state, replica.raft))
    for report in state.peers.reports.values():
        if state.now_us - report.heard_us >= SILENT_US:
            continue
        for row in report.replicas:
            if row.partition not in state.map.partitions:
                continue
            # A node has two replicas for a while if one is recreated, so the one that is behind decides.
            behind = {node for node, match in row.matches if match < row.commit - HEIR_LAG_MAX}
            replicas = state.map.placement(row.partition).replicas
            complete = [node for node, _ in row.matches if node in replicas and node not in behind]
            yield from ((row.partition, replicas[node]) for node in complete)


def _rows(state: State) -> Iterator[ReplicaReport]:
    """Yield the reports of all replicas, except those of nodes that have been unresponsive for long."""
    yield from own_replicas(state)
    for report in state.peers.reports.values():
        if state.now_us - report.heard_us < SILENT_US:
            yield from report.replicas
