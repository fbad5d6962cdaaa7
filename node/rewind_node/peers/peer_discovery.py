"""Where the other nodes are: which addresses this node dials, and what partition 0's leader writes into the map.

A node may come back under another address while the others know the old one. It dials them, for it knows theirs; who is
told its new address dials that, and tells those who may look for it still (`PeerStatus.moved`). So all find each other
as long as one node knows where each other is, from the map or as a seed. Where no one does, it takes new seeds.
A member that reaches all others stops dialling seeds that lead to none of them: those may be removed nodes.

The leader of partition 0 logs what a node says of itself on a connection that is up now, and its own record as well.
Nothing older counts: a node that has moved twice, or back, is where it last was. Of a node that the map does not have
the leader goes by its hello.
"""

from collections.abc import Iterator

from rewind_cluster import feature_levels
from rewind_cluster.bootstrap import ADDRESS, NodeInfo
from rewind_cluster.control_records import NodeState
from rewind_node.state import State

ALIVE_US = 2_500_000  # since its last report, of which one comes each second


def dialled_by(state: State) -> set[str]:
    """Return the addresses that a node should be connected to, its own among the seeds until there is a cluster."""
    if state.map is None:
        return set(state.plan.seeds)
    known = state.map.nodes
    addresses = _seeds_needed(state)
    addresses |= {info.peer_address for info in known.values() if info.id != state.me.id}
    # Who leads partition 0 may have come while this node was away: it must be answered before the map can tell of it.
    leading = state.control.senders.values() if state.control is not None else ()
    addresses |= {
        speaker.node.peer_address
        for node_id, speaker in state.peers.speakers.items()
        if node_id in known or node_id in leading or state.control is None
    }
    if state.me.id not in known:
        addresses |= _told_by_members(state)
    for report in state.peers.reports.values():
        addresses |= {
            address for node_id, address in report.moved.items() if node_id in known and node_id != state.me.id
        }
    return addresses - {state.me.peer_address}


def _seeds_needed(state: State) -> set[str]:
    """Return all seeds while a member is missing, else those that lead to one. A sole node looks for its clone."""
    assert state.map is not None
    others = state.map.nodes.keys() - {state.me.id}
    if state.me.id not in state.map.nodes or not others or not all(map(state.peers.is_up, others)):
        return set(state.plan.seeds)
    links = (link for seed in state.plan.seeds if (link := state.peers.links.get(seed)) is not None)
    return {link.address for link in links if link.self_link or link.led_to in others}


def members_at(state: State, address: str) -> list[NodeInfo]:
    """Return the other members at a peer address that are to stay; none while the map is too old to have this node."""
    if state.map is None or state.me.id not in state.map.nodes:
        return []
    there = (node for node in state.map.nodes.values() if node.peer_address == address and node.id != state.me.id)
    return [node for node in there if state.map.state(node.id) is not NodeState.LEAVING]


def _told_by_members(state: State) -> set[str]:
    """Return where those are that came after the founding: this node has not read of them, and one of them may lead."""
    told = [link.seed for link in state.peers.links.values() if link.seed is not None]
    members = [seed.plan.seeds for seed in told if seed.cluster_id == state.cluster_id]
    return {address for seeds in members for address in seeds if ADDRESS.match(address)}


def seeds_told(state: State) -> list[str]:
    """Return the seeds that a node names to one that dialled it: a member adds those that came after the founding."""
    if state.map is None:
        return list(state.plan.seeds)
    return [*state.plan.seeds, *(state.map.nodes[node].peer_address for node in state.map.joined)]


def moved(state: State) -> list[list[str]] | None:
    """Return ID and address of each node that is connected under another address than the map has, None for none."""
    found = [[info.id, info.peer_address] for info in _connected(state) if _is_elsewhere(state, info)]
    return found or None


def _is_elsewhere(state: State, info: NodeInfo) -> bool:
    known = state.map.nodes.get(info.id) if state.map is not None else None
    return known is not None and known.peer_address != info.peer_address


def _connected(state: State) -> Iterator[NodeInfo]:
    for link in state.peers.carriers:
        if link.node is not None:
            yield link.node


def unlogged(state: State) -> list[NodeInfo]:
    """Return the nodes that are otherwise than the map says, or missing there; a name that another one has is not.

    From level 2 on a new node may come under the name of one that is silent, to take over its places.
    """
    assert state.map is not None
    known = state.map.nodes
    new = (speaker.node for node_id, speaker in state.peers.speakers.items() if node_id not in known)
    present = {info.id: info for info in (*new, *_connected(state), state.me)}
    changed = [info for info in present.values() if known.get(info.id) != info]
    return [info for info in changed if _may_have_name(state, info)]


def _may_have_name(state: State, info: NodeInfo) -> bool:
    assert state.map is not None
    known = state.map.nodes
    holders = [other.id for other in known.values() if other.name == info.name]
    if not holders or info.id in holders:
        return True
    holders = [other for other in holders if state.map.keeps_name(known[other])]
    speaker = state.peers.speakers.get(info.id)
    return (
        state.map.level >= feature_levels.PLACES
        and info.id not in known
        and state.me.id not in holders  # which has never heard itself
        and speaker is not None
        and state.now_us - speaker.reported_us < ALIVE_US  # it may have lost its disk once more, and be gone for ever
        and len(state.silences.of(holders, state.now_us)) == len(holders)
    )
