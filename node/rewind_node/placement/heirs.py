"""Who leads instead of a leader that stops, rests, has no disk space or loses its vote.

A hand-over ends the leader's term, whether or not its heir is elected. So an heir must hear enough voters to win, and
should hear all that the leader does.
"""

from collections.abc import Collection

from rewind_cluster.control_records import NodeState
from rewind_cluster.raft.messages import ReplicaId
from rewind_cluster.raft.progress import ProgressState
from rewind_cluster.raft.raft import Raft
from rewind_node.placement.readiness import (
    HEIR_LAG_MAX,
    answering_replicas,
    complete_replicas,
    is_cut_off,
    unheard_by,
)
from rewind_node.state import State


def keeps_leads(state: State, node: str) -> bool:
    """Return whether another node is up, and would not hand a lead on at once: as one that is full, or rests, does."""
    is_active = state.map is None or state.map.state(node) is NodeState.ACTIVE
    return is_active and state.peers.is_up(node) and node not in state.peers.full


def is_electable(state: State, raft: Raft, voter: ReplicaId) -> bool:
    """Return whether a voter hears enough of the others to win an election."""
    return not any(is_cut_off(state, raft, voter, voters) for voters in raft.membership.electorates)


def _may_inherit(state: State, raft: Raft, voter: ReplicaId) -> bool:
    return keeps_leads(state, raft.membership.members[voter].node) and is_electable(state, raft, voter)


def choose_heir(state: State, raft: Raft, number: int) -> ReplicaId | None:
    """Return a voter that may inherit, is as far along as any, and hears the most replicas, or None.

    Who lacks the latest entries only because nobody has sent them yet will do as well. Where there are several,
    `number` chooses: a node that counts does not leave all that it led to the same one.
    """
    able = []
    for voter in sorted(answering_replicas(state, raft).intersection(raft.membership.voters)):
        progress = raft.progress(voter)
        if progress is not None and _may_inherit(state, raft, voter):
            waits = progress.state is ProgressState.REPLICATE and not progress.inflight
            able.append((progress.match, voter, waits))
    if not able:
        return None
    most, *_ = max(able)
    near = [voter for match, voter, waits in able if match == most or (waits and match >= most - HEIR_LAG_MAX)]
    cuts = {voter: len(unheard_by(state, raft, voter)) for voter in near}
    heirs = [voter for voter in near if cuts[voter] == min(cuts.values())]
    return heirs[number % len(heirs)]


def rank_heirs(state: State, raft: Raft, wished: Collection[ReplicaId]) -> list[ReplicaId]:
    """Return those that may inherit: first who has the log, then who hears the most replicas, then as wished."""
    complete = complete_replicas(state, raft)
    able = [heir for heir in wished if _may_inherit(state, raft, heir)]
    return sorted(able, key=lambda heir: (heir not in complete, len(unheard_by(state, raft, heir))))
