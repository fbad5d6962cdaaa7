"""Who is let in: what a node tells another that does not belong to its cluster, or not under its name."""

from rewind_cluster import levels
from rewind_cluster.founding import NodeInfo
from rewind_cluster.names import CONTROL
from rewind_cluster.peer_messages import PeerHello, PeerRefused
from rewind_node.peers.founding import Plan, contradiction
from rewind_node.state import State

REMOVED = (
    "the cluster has removed this node for ever, and other nodes have its data: to add this machine again, start it "
    "with an empty --data-dir"
)


def judge(state: State, stranger: NodeInfo, message: PeerHello, plan: Plan) -> PeerRefused | None:
    """Return why a node that has dialled this one is refused, None if it is let in."""
    if state.map is not None and stranger.id in state.map.removed:
        return PeerRefused("removed", REMOVED, state.cluster_id)
    return (
        _too_old(state, stranger)
        or _name_in_use(state, stranger, message)
        or _asks_for_others(state, stranger, message, plan)
    )


def _too_old(state: State, stranger: NodeInfo) -> PeerRefused | None:
    """Refuse a new node that would stop at a record of partition 0, and then be waited for by all that moves."""
    if state.map is None or stranger.level >= state.map.level or stranger.id in state.map.nodes:
        return None
    text = f"the cluster has level {state.map.level}, and this node's program only {stranger.level}: upgrade it"
    return PeerRefused("version", text, state.cluster_id)


def _name_in_use(state: State, stranger: NodeInfo, message: PeerHello) -> PeerRefused | None:
    if state.map is not None and state.map.level >= levels.PLACES and stranger.id in state.map.nodes:
        return None  # its vote may be the one that a majority lacks, whoever has taken its name meanwhile
    is_ours = state.founding is not None and message.cluster_id == state.cluster_id
    if is_ours and stranger.level >= levels.PLACES and not state.leaders.of(CONTROL)[1]:
        return None  # it may have got the name while this node was away, and be the leader that would tell of that
    up = (link.node for link in state.peers.carriers if link.node is not None and link.node.id != stranger.id)
    namesakes = (other for other in (state.me, *up) if other.name == stranger.name)
    holder = next((other for other in namesakes if state.map is None or state.map.keeps_name(other)), None)
    if holder is None:
        return None
    text = f"the name {stranger.name!r} is in use by the node at {holder.peer_address}; choose another --name"
    return PeerRefused("name", text, state.cluster_id)


def _asks_for_others(state: State, stranger: NodeInfo, message: PeerHello, plan: Plan) -> PeerRefused | None:
    """Return why a node that is new to the cluster is not let in: it was meant for another one, or None."""
    known = state.map is not None and stranger.id in state.map.nodes
    if state.founding is None or message.cluster_id or known:
        return None
    text = contradiction(plan, state.founding)
    return PeerRefused("partitions", text, state.cluster_id) if text else None
