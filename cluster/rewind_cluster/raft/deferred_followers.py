"""Thrifty replication: a leader defers sending to the followers that a majority does not need.

An append waits for the fastest followers that form a majority with the leader. The others only compete with them for
disk, network and CPU, at the leader and on shared machines. So they are deferred: they get the same entries in a batch
with the next heartbeat. The term "thrifty" is from Moraru, Andersen and Kaminsky, "There Is More Consensus in
Egalitarian Parliaments" (2013).

The choice is renewed with each heartbeat: the next entry goes to all followers, and the first to reply are chosen. If a
chosen one is slow or fails, it delays one entry by `REPLY_TIMEOUT_US`; then the leader sends to all. The cost:
only a replica with the newest entries can be elected, so an election after the leader's death may take milliseconds
longer.

A node's leaders share what they learn, as `FastestNodes`, and their heartbeats are due at the same time. So the first
entry after a heartbeat decides for all partitions, and the node's entries travel in one message and share one fsync.

A ReadIndex round needs only a majority too, so it skips the deferred followers, with the same timeout.

If a chosen follower's connection drops, the leader sends to all at once. A partition does not adopt the node's choice
of a follower that owes it an answer. Followers count as listening, and so are not deferred, until they say otherwise.
"""

from collections.abc import Sequence
from typing import TYPE_CHECKING

from rewind_cluster.raft.log import RaftLog
from rewind_cluster.raft.options import FOREVER_US
from rewind_cluster.raft.progress import PROBE, Progress
from rewind_cluster.raft.read_index import ReadRounds

if TYPE_CHECKING:
    from rewind_cluster.raft.messages import ReplicaId

REPLY_TIMEOUT_US = 20_000  # Ten times the latency of an append, and far below a client's timeout of seconds.
# A deferred follower lags by at most this much, which a new leader may have to send before it can commit. That takes
# milliseconds, and is far less than the log's cache.
HELD_BYTES_MAX = 256 * 1024

# The nodes whose followers have been the first to acknowledge an entry since the last heartbeat, each with its rank.
type FastestNodes = dict[str, int]


class DeferredFollowers:
    """One leader's deferred followers, `replicas`. A follower that serves readers (it "listens") is never deferred.

    Deferral only delays entries, by one heartbeat interval at most.
    """

    def __init__(self, log: RaftLog, rounds: ReadRounds, fastest_nodes: FastestNodes) -> None:
        self.replicas: frozenset[ReplicaId] = frozenset()
        self.undecided = True  # All followers get every entry, until the next commit shows the fastest.
        self.deadline_us = FOREVER_US  # The time by which the chosen followers must have replied.
        self._log = log
        self._rounds = rounds
        self._fastest_nodes = fastest_nodes
        self._awaited_index = self._awaited_round = 0  # The entry and the round that the deadline applies to.
        self._flush_at_bytes = 0  # Deferral ends when `RaftLog.appended_bytes` reaches this.

    def reset(self) -> None:
        """Send to all followers again, and let the next replies decide which to defer."""
        self.replicas = frozenset()
        self.undecided = True
        self.deadline_us = FOREVER_US
        self._fastest_nodes.clear()
        self._flush_at_bytes = self._log.appended_bytes + HELD_BYTES_MAX

    def choose(self, committed: int, voters: Sequence[Progress], needed: int) -> None:
        """Keep `needed` of the voters that have acknowledged index `committed`, and defer the others."""
        fastest = [progress for progress in voters if progress.match >= committed]
        for progress in fastest:
            self._fastest_nodes.setdefault(progress.node, len(self._fastest_nodes))
        self._keep(fastest, voters, needed)

    def adopt_choice(self, voters: Sequence[Progress], needed: int) -> None:
        """Keep the voters on the nodes that other partitions have chosen, if they have answered everything here too.

        A node may be fast for the others while its replica of this partition is behind, or under repair.
        """
        fastest = [
            progress
            for progress in voters
            if progress.node in self._fastest_nodes
            and progress.state is not PROBE
            and progress.match >= self._log.persisted
            and progress.round >= progress.round_sent
        ]
        if fastest and len(fastest) >= needed:
            self._keep(fastest, voters, needed)

    def _keep(self, fastest: list[Progress], voters: Sequence[Progress], needed: int) -> None:
        fastest.sort(key=lambda progress: self._fastest_nodes[progress.node])
        self.replicas = frozenset({each.replica for each in voters} - {each.replica for each in fastest[:needed]})
        self.undecided = False

    def check_limits(self, commit: int, now_us: int) -> None:
        """Stop deferring if the chosen followers are late or too many bytes are deferred. Call it before sending.

        Otherwise make sure that an uncommitted entry or an unconfirmed round has a deadline.
        """
        log, rounds = self._log, self._rounds
        if commit >= self._awaited_index and rounds.confirmed >= self._awaited_round:
            self.deadline_us = FOREVER_US
        if now_us >= self.deadline_us or log.appended_bytes >= self._flush_at_bytes:
            self.reset()
        elif self.replicas and self.deadline_us == FOREVER_US and (commit < log.last_index or rounds.pending):
            self.deadline_us = now_us + REPLY_TIMEOUT_US
            self._awaited_index, self._awaited_round = log.last_index, rounds.current
