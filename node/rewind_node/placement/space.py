"""Disk space across a group: whether it can take appends."""

from typing import TYPE_CHECKING

from rewind_cluster.raft.quorum import majority
from rewind_node.state import State

if TYPE_CHECKING:
    from rewind_node.partition.replica import Replica


def has_space(state: State, replica: "Replica") -> bool:
    """Return whether, as far as is known, this node and a majority of a partition's voters have disk space."""
    if state.storage_full or replica.raft.quorum_full():
        return False
    if not state.peers.full:
        return True
    members = replica.raft.membership
    roomy = {voter for voter in members.voters if members.members[voter].node not in state.peers.full}
    return all(len(voters & roomy) >= majority(len(voters)) for voters in members.electorates)
