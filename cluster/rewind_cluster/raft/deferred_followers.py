"""Thrifty replication: a leader defers sending to the followers that a majority does not need.

An append waits for the fastest followers that form a majority with the leader. The others only compete with them for
disk, network and CPU, at the leader and on shared machines. So they are kept in reserve: they get the same entries in a
batch with the next heartbeat. The term is from Moraru, Andersen and Kaminsky, "There Is More Consensus in Egalitarian
Parliaments" (2013).

The choice is renewed with each heartbeat: the next entry goes to all, and the first to reply are used until the next
heartbeat. A slow or failed follower delays one entry by `REPLY_TIMEOUT_US`; then the leader sends to all. The cost:
only a replica with the newest entries can be elected, so an election after the leader's death may take milliseconds
longer.

A read-index round needs only a majority too, so it skips the reserve, with the same timeout.
"""

from collections.abc import Iterable
from typing import TYPE_CHECKING

from rewind_cluster.raft.log import RaftLog
from rewind_cluster.raft.options import FOREVER_US
from rewind_cluster.raft.progress import Progress
from rewind_cluster.raft.read_index import ReadRounds

if TYPE_CHECKING:
    from rewind_cluster.raft.messages import ReplicaId

REPLY_TIMEOUT_US = 20_000  # ten times what an append takes; a client's timeout is seconds
HELD_BYTES_MAX = 256 * 1024  # what a new leader may have to send first: some milliseconds, and far less than is cached


class DeferredFollowers:
    """One leader's deferred followers, `replicas`. Those that listen for commits are not deferred.

    It only ever delays entries, the newest by a heartbeat's interval at most.
    """

    def __init__(self, log: RaftLog, rounds: ReadRounds) -> None:
        self.replicas: frozenset[ReplicaId] = frozenset()
        self.undecided = True  # all are asked, until something is committed
        self.deadline_us = FOREVER_US  # when those who are asked should have answered
        self._log = log
        self._rounds = rounds
        self._asked_index = self._asked_round = 0  # what the deadline is for
        self._full_at = 0  # the log's bytes at which the reserve gets what it lacks

    def reset(self) -> None:
        """Send to all followers again, and choose the reserve by the next replies."""
        self.replicas = frozenset()
        self.undecided = True
        self.deadline_us = FOREVER_US
        self._full_at = self._log.appended_bytes + HELD_BYTES_MAX

    def choose(self, committed: int, voters: Iterable[Progress], needed: int) -> None:
        """Keep those in reserve whose answers were not `needed` to commit what is `committed`."""
        quickest = sorted(voters, key=lambda progress: progress.match < committed)
        self.replicas = frozenset(progress.replica for progress in quickest[needed:])
        self.undecided = False

    def check_limits(self, commit: int, now_us: int) -> None:
        """Before sending, dissolve the reserve if the chosen followers are late or too much is held back.

        Otherwise make sure that an uncommitted entry or an unconfirmed round has a deadline.
        """
        log, rounds = self._log, self._rounds
        if commit >= self._asked_index and rounds.confirmed >= self._asked_round:
            self.deadline_us = FOREVER_US
        if now_us >= self.deadline_us or log.appended_bytes >= self._full_at:
            self.reset()
        elif self.replicas and self.deadline_us == FOREVER_US and (commit < log.last_index or rounds.pending):
            self.deadline_us = now_us + REPLY_TIMEOUT_US
            self._asked_index, self._asked_round = log.last_index, rounds.current
