"""Disk space across a group: who can take appends, and who leads instead of a node that cannot, or that stops."""

from typing import TYPE_CHECKING

from rewind_cluster.control_records import NodeState
from rewind_cluster.raft.messages import ReplicaId
from rewind_cluster.raft.options import US_PER_MS
from rewind_cluster.raft.progress import ProgressState
from rewind_cluster.raft.quorum import majority
from rewind_node.state import State

if TYPE_CHECKING:
    from rewind_node.partition.replica import Replica

HEIR_LAG_MAX = 100  # entries: what a follower that no append waits for may lack until the next heartbeat


def has_space(state: State, replica: "Replica") -> bool:
    """Return whether, as far as is known, this node and a majority of a partition's voters have disk space."""
    if state.storage_full or replica.raft.quorum_full():
        return False
    if not state.peers.full:
        return True
    members = replica.raft.membership
    roomy = {voter for voter in members.voters if members.members[voter].node not in state.peers.full}
    return all(len(voters & roomy) >= majority(len(voters)) for voters in members.electorates)


def keeps_leads(state: State, node: str) -> bool:
    """Return whether another node is up, and would not hand a lead on at once: as one that is full, or rests, does."""
    is_active = state.map is None or state.map.state(node) is NodeState.ACTIVE
    return is_active and state.peers.is_up(node) and node not in state.peers.full


def choose_heir(state: State, replica: "Replica", number: int) -> ReplicaId | None:
    """Return a voter, as far along as any, whose node is up, has disk space and may lead, or None.

    Who lacks the latest entries only because nobody has sent them yet will do as well. Where there are several,
    `number` chooses: a node that counts does not leave all that it led to the same one.
    """
    raft = replica.raft
    silent_us = state.now_us - state.options.election_timeout_ms * US_PER_MS  # whoever was not heard since then is
    able = []
    for voter in sorted(raft.membership.voters):
        node_id, progress = raft.membership.members[voter].node, raft.progress(voter)
        if progress is None or progress.heard_us <= silent_us:
            continue
        if keeps_leads(state, node_id):
            waits = progress.state is ProgressState.REPLICATE and not progress.inflight
            able.append((progress.match, voter, waits))
    if not able:
        return None
    most, *_ = max(able)
    heirs = [voter for match, voter, waits in able if match == most or (waits and match >= most - HEIR_LAG_MAX)]
    return heirs[number % len(heirs)]
