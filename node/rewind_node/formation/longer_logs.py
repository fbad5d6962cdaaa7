"""A leader's response to a follower that has more entries of the leader's term than the leader has written.

After a revert, two leaders can have had the same term. A follower of the first meets no conflict while the second has
written nothing of its own, or nothing but entries that the follower has compacted into a gap. The follower acknowledges
any entry of that term in the gap's range. So the leader causes a conflict when the follower reports its longer log. The
leader marks nobody itself, and so a stale report can cause no false alarm.
"""

from collections.abc import Iterable

from rewind_cluster.protocol.peer_messages import ReplicaReport
from rewind_cluster.raft.messages import ReplicaId
from rewind_node.partition.replica import Replica
from rewind_node.state import State


def probe_longer_logs(state: State, sender: str, rows: Iterable[ReplicaReport]) -> None:
    """Check a node's report against the partitions that this node leads."""
    for row in rows:
        replica = state.replicas.get(row.partition)
        if replica is None or max(row.commit, row.last_index) <= replica.raft.log.last_index:
            continue
        raft = replica.raft
        progress = raft.progress(ReplicaId(row.replica))
        if progress is None or progress.node != sender or raft.transferring:
            continue
        if not raft.term == row.term == raft.log.term_at(progress.match):
            continue  # Its extra entries may be an ordinary suffix of another term.
        if row.commit > raft.log.last_index:
            _begin_new_term(replica, progress.replica)
        elif progress.match == raft.log.last_index:
            state.touch(replica).raft.propose_noop()


def _begin_new_term(replica: Replica, holder: ReplicaId) -> None:
    """Transfer leadership, because committed entries may be in a gap, which has a term but no digests to compare.

    That follower is last. As a leader it could bring its events back unreported, after readers have missed them.
    """
    for target in sorted(replica.raft.membership.voters, key=lambda voter: voter == holder):
        if replica.transfer(target):
            return
