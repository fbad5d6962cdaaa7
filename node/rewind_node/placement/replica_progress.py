"""Replica progress as a leader sees it: which replicas are responsive, caught up and electable."""

from collections.abc import Callable, Collection

from rewind_cluster.raft.membership import Membership
from rewind_cluster.raft.messages import ReplicaId
from rewind_cluster.raft.options import US_PER_MS
from rewind_cluster.raft.progress import Progress, ProgressState
from rewind_cluster.raft.quorum import majority
from rewind_cluster.raft.raft import Raft
from rewind_node.partition.replica import Replica
from rewind_node.state import State
from rewind_node.storage.base.disk_reserve import DiskSpace

CAUGHT_UP_LAG_MAX = 100  # in entries: a deferred follower (see `_has_log`) may lag this much until the next heartbeat


def complete_replicas(state: State, raft: Raft) -> set[ReplicaId]:
    """Return the responsive replicas that lack only the last few entries, including the leader."""
    complete = {raft.replica}
    for replica in answering_replicas(state, raft):
        progress = raft.progress(replica)
        if progress is not None and _has_log(state, raft, progress):
            complete.add(replica)
    return complete


def _has_log(state: State, raft: Raft, progress: Progress) -> bool:
    """Return whether a replica lacks few entries, and few bytes: a hundred entries may hold a hundred megabytes.

    Appends would stall while a new voter or the target of a leadership transfer catches up. So a learner must have been
    sent all committed entries. A voter may be *deferred*: the leader commits without it, and delays the entries for it
    (`rewind_cluster.raft.deferred_followers`). Only entries in the log's cache are delayed, so a voter must have been
    sent all older ones.

    Behind a slow link, every replica lacks the entries of a round trip. So a learner's lag then counts from the commit
    index, or a busy partition would never get a new voter.
    """
    sent_before = raft.log.first_cached if progress.voter else raft.commit + 1
    end = raft.commit if state.link_speed.is_slow and not progress.voter else raft.log.last_index
    is_near = progress.next >= sent_before and progress.match >= end - CAUGHT_UP_LAG_MAX
    return is_near and progress.state is ProgressState.REPLICATE


def answering_replicas(state: State, raft: Raft) -> set[ReplicaId]:
    """Return the replicas that have responded within an election timeout, including the leader."""
    since_us = state.now_us - state.options.election_timeout_ms * US_PER_MS
    answering = {raft.replica}
    for replica in raft.membership.members:
        progress = raft.progress(replica)
        if progress is not None and progress.heard_us > since_us:
            answering.add(replica)
    return answering


def unreachable_from(state: State, raft: Raft, replica: ReplicaId) -> set[ReplicaId]:
    """Return the replicas that respond to this node, but that the given replica cannot reach."""
    members = raft.membership.members
    nodes = state.peers.cut_off_from(members[replica].node)
    if not nodes:
        return set()
    return answering_replicas(state, raft) & {each for each, member in members.items() if member.node in nodes}


def is_cut_off(state: State, raft: Raft, replica: ReplicaId, voters: Collection[ReplicaId]) -> bool:
    """Return whether a network partition keeps a replica from being elected by these voters."""
    unheard = unreachable_from(state, raft, replica)
    if not unheard:
        return False
    return len(answering_replicas(state, raft).intersection(voters) - unheard) < majority(len(voters))


def needs_own_vote(state: State, raft: Raft) -> bool:
    """Return whether the responsive voters are no majority without the leader."""
    others = answering_replicas(state, raft) - {raft.replica}
    return any(len(others.intersection(voters)) < majority(len(voters)) for voters in raft.membership.voter_sets)


def ready_replicas(state: State, raft: Raft) -> set[ReplicaId]:
    """Return responsive voters and caught-up learners; a voter that is being added must have disk space."""
    voters = answering_replicas(state, raft).intersection(raft.membership.voters)
    full = {replica for replica in raft.membership.incoming if (progress := raft.progress(replica)) and progress.full}
    return (voters - full) | complete_replicas(state, raft)


def may_change(replica: Replica, now_us: int) -> bool:
    """Return whether a replica leads, can propose a membership, and knows which replicas respond."""
    raft = replica.raft
    can_propose = replica.leading and not raft.transferring and raft.committed_in_term
    return can_propose and raft.membership_index <= raft.commit and raft.knows_responsive_voters(now_us)


def must_delay_joint_config(state: State, raft: Raft, change: Membership) -> bool:
    """Return whether entering joint consensus must be delayed.

    Once it is proposed, appends need a majority of the new voters, so that majority must be caught up. Afterwards the
    new voters must be able to elect a leader on their own. A voter that responded a second ago may have lost its disk
    since, so all that are counted must have answered the last heartbeat.
    """
    if not change.joint:
        return False
    new = change.voter_sets[-1]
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
    return not state.peers.full or _has_majority_without(state, replica, state.peers.full)


def reserve_follower_space(state: State, replica: Replica, size: int, allows: Callable[[DiskSpace], bool]) -> bool:
    """Return whether a majority has disk space that `allows` a write, and then count its size until the next reports.

    The leader must decide this. If the followers refused the entry, no deletion behind it could commit.
    """
    nodes = {member.node for member in replica.raft.membership.members.values()}
    reports = {node: state.peers.reports[node] for node in nodes if node in state.peers.reports}
    full = {
        node
        for node, report in reports.items()
        if (space := report.status.space)
        and not allows(DiskSpace(space.free_bytes, space.reserve_bytes).without(report.reserved_bytes))
    }
    if has_room := _has_majority_without(state, replica, full):
        for report in reports.values():
            report.reserved_bytes += size
    return has_room


def _has_majority_without(state: State, replica: Replica, full_nodes: Collection[str]) -> bool:
    members = replica.raft.membership
    with_space = {voter for voter in members.voters if members.members[voter].node not in full_nodes}
    if len(with_space) < len(members.voters):
        # In place of a voter that is down, a full one would have to store the events. Once it refused one, no deletion
        # and no change of members could commit.
        with_space &= answering_replicas(state, replica.raft)
    return all(len(voters & with_space) >= majority(len(voters)) for voters in members.voter_sets)
