"""What a node tells the others of its replicas since level 2: nodes of level 1 skip it."""

from rewind_cluster.names import CONTROL
from rewind_cluster.peer_messages import PeerStatus
from rewind_cluster.raft.messages import NOBODY, ReplicaId
from rewind_node.group_report import groups_told
from rewind_node.placement.replica_ids import highest_id
from rewind_node.placement.rows import ReplicaTold
from rewind_node.state import State


def own_replicas(state: State) -> dict[int, ReplicaTold]:
    """Return what there is to tell of this node's replicas, by partition."""
    told = {
        partition: ReplicaTold(replica.raft.replica, state.reached.get(partition, 0), state.sizes.of(replica), False)
        for partition, replica in state.replicas.items()
    }
    for partition, repair in state.repairs.items():
        told[partition] = ReplicaTold(own_id(state, partition), 0, 0, repair.hopeless)
    return told


def own_id(state: State, partition: int) -> ReplicaId:
    """Return the ID of the replica here: where its state is lost, the last one that this node was given."""
    if partition in state.replicas:
        return state.replicas[partition].raft.replica
    if state.repairs[partition].replica:
        return ReplicaId(state.repairs[partition].replica)
    assert state.founding is not None
    founded = state.founding.places(partition).replicas.get(state.me.id, NOBODY) if partition != CONTROL else NOBODY
    return ReplicaId(highest_id(state.store, partition)) or founded


def unheard_nodes(state: State) -> list[str]:
    """Return the other nodes of the map that this one is not connected to, or has no report of."""
    heard = state.peers.current_reports(state.now_us)
    return [node for node in (state.map.nodes if state.map else ()) if node not in heard and node != state.me.id]


def with_places(state: State, status: PeerStatus) -> PeerStatus:
    """Return a report with what level 2 adds to it."""
    told = own_replicas(state)
    return PeerStatus(
        status.cluster_id,
        status.pid,
        status.state,
        [[*row, *told[row[0]]] for row in status.replicas],
        status.reasons,
        status.wall_us,
        status.moved,
        state.room,
        state.metrics.events_appended,
        groups_told(state),
        unheard_nodes(state),
    )
