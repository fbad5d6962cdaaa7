"""Which replicas of a group its leader can count on."""

from rewind_cluster.control_group import SAFE_VOTERS
from rewind_cluster.control_records import NodeState
from rewind_cluster.raft.membership import Membership
from rewind_cluster.raft.messages import ReplicaId
from rewind_cluster.raft.options import US_PER_MS
from rewind_cluster.raft.progress import Progress, ProgressState
from rewind_cluster.raft.raft import Raft
from rewind_node.placement.rows import told
from rewind_node.placement.silences import SILENT_US, VOTE_SILENCE_US
from rewind_node.placement.space import HEIR_LAG_MAX
from rewind_node.state import State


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


def ready_replicas(state: State, raft: Raft) -> set[ReplicaId]:
    """Return voters that answer, and learners that could vote from now on."""
    voters = answering_replicas(state, raft).intersection(raft.membership.voters)
    return voters | complete_replicas(state, raft)


def is_too_bold(state: State, raft: Raft, change: Membership) -> bool:
    """Return whether a change that leaves an even number of voters is to wait.

    It counts from its proposal on, and may need all who answer for a majority. One that was heard a second ago may have
    lost its disk since: so each must have answered the last heartbeat. Even that is no proof, and two voters do not
    survive the loss: so the third keeps its vote for as long as it is expected back.
    """
    voters, answering = set(raft.membership.voters), answering_replicas(state, raft)
    if len(change.voters) % 2 or voters == set(change.voters):
        return False
    dropped = voters - answering - set(change.voters)
    if len(change.voters) < SAFE_VOTERS and any(_is_expected_back(state, raft, voter) for voter in dropped):
        return True
    since_us = state.now_us - state.options.heartbeat_ms * US_PER_MS
    needed = map(raft.progress, answering.intersection(change.voters))
    return any(progress is not None and progress.heard_us < since_us for progress in needed)


def _is_expected_back(state: State, raft: Raft, voter: ReplicaId) -> bool:
    """Return whether a silent voter may only be cut off, or starting."""
    assert state.map is not None
    members = raft.membership.members
    node = members[voter].node
    begins_anew = any(member.node == node for replica, member in members.items() if replica != voter)
    report = state.peers.reports.get(node)
    rows = [told(row) for row in report.replicas if row[0] == raft.partition] if report else []
    if begins_anew or any(row is not None and row.lost and row.replica == voter for row in rows):
        return False  # it has lost its vote for good
    patience_us = SILENT_US if state.map.state(node) is NodeState.LEAVING else VOTE_SILENCE_US
    return raft.silent_us(voter, state.now_us) < min(patience_us, state.map.settings.replace_after_us or patience_us)
