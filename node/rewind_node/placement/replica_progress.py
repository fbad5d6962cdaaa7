"""Which replicas of a group its leader can count on."""

from collections.abc import Collection

from rewind_cluster.raft.membership import Membership
from rewind_cluster.raft.messages import ReplicaId
from rewind_cluster.raft.options import US_PER_MS
from rewind_cluster.raft.progress import Progress, ProgressState
from rewind_cluster.raft.quorum import majority
from rewind_cluster.raft.raft import Raft
from rewind_node.partition.replica import Replica
from rewind_node.state import State

HEIR_LAG_MAX = 100  # entries: what a follower that no append waits for may lack until the next heartbeat


def complete_replicas(state: State, raft: Raft) -> set[ReplicaId]:
    """Return those that answer and have the log but for its last entries, the leader itself among them."""
    complete = {raft.replica}
    for replica in answering_replicas(state, raft):
        progress = raft.progress(replica)
        if progress is not None and _has_log(raft, progress):
            complete.add(replica)
    return complete


def _has_log(raft: Raft, progress: Progress) -> bool:
    """Return whether a replica lacks few entries, and few bytes: a hundred entries may hold a hundred megabytes.

    Appends wait for what a new voter lacks, and a leader takes none until its heir has all. So a learner must have been
    sent all that is committed, and a voter, which may be kept in reserve, all that is not in memory any more.
    """
    sent_before = raft.log.first_cached if progress.voter else raft.commit + 1
    is_near = progress.next >= sent_before and progress.match >= raft.log.last_index - HEIR_LAG_MAX
    return is_near and progress.state is ProgressState.REPLICATE


def answering_replicas(state: State, raft: Raft) -> set[ReplicaId]:
    """Return those that were heard within an election timeout, the leader itself among them."""
    since_us = state.now_us - state.options.election_timeout_ms * US_PER_MS
    answering = {raft.replica}
    for replica in raft.membership.members:
        progress = raft.progress(replica)
        if progress is not None and progress.heard_us > since_us:
            answering.add(replica)
    return answering


def unheard_by(state: State, raft: Raft, replica: ReplicaId) -> set[ReplicaId]:
    """Return those that answer here, but are cut off from a replica."""
    members = raft.membership.members
    nodes = state.peers.cut_off_from(members[replica].node)
    if not nodes:
        return set()
    return answering_replicas(state, raft) & {each for each, member in members.items() if member.node in nodes}


def is_cut_off(state: State, raft: Raft, replica: ReplicaId, voters: Collection[ReplicaId]) -> bool:
    """Return whether a cut keeps a replica from being elected by these voters."""
    unheard = unheard_by(state, raft, replica)
    if not unheard:
        return False
    return len(answering_replicas(state, raft).intersection(voters) - unheard) < majority(len(voters))


def ready_replicas(state: State, raft: Raft) -> set[ReplicaId]:
    """Return voters that answer, and learners that could vote from now on; one that is just coming must have room."""
    voters = answering_replicas(state, raft).intersection(raft.membership.voters)
    full = {replica for replica in raft.membership.coming if (progress := raft.progress(replica)) and progress.full}
    return (voters - full) | complete_replicas(state, raft)


def may_change(replica: Replica, now_us: int) -> bool:
    """Return whether a replica leads, may propose a membership, and knows who answers."""
    raft = replica.raft
    able = replica.leading and not raft.transferring and raft.committed_in_term
    return able and raft.membership_index <= raft.commit and raft.knows_who_answers(now_us)


def is_too_bold(state: State, raft: Raft, change: Membership) -> bool:
    """Return whether a step into a joint membership is to wait.

    From its proposal on appends need a majority of the new voters, so that must have the log. Afterwards they are on
    their own, so they must be able to elect one of them. One that was heard a second ago may have lost its disk since:
    so all that are counted on must have answered the last heartbeat.
    """
    if not change.joint:
        return False
    new = change.electorates[-1]
    complete = new & complete_replicas(state, raft)
    if len(complete) < majority(len(new)) or all(is_cut_off(state, raft, each, new) for each in complete):
        return True
    since_us = state.now_us - state.options.heartbeat_ms * US_PER_MS
    counted = map(raft.progress, new & answering_replicas(state, raft))
    return any(progress is not None and progress.heard_us < since_us for progress in counted)


def has_space(state: State, replica: Replica) -> bool:
    """Return whether, as far as is known, this node and a majority of a partition's voters have disk space."""
    if state.storage_full or replica.raft.quorum_full():
        return False
    if not state.peers.full:
        return True
    members = replica.raft.membership
    roomy = {voter for voter in members.voters if members.members[voter].node not in state.peers.full}
    return all(len(voters & roomy) >= majority(len(voters)) for voters in members.electorates)
