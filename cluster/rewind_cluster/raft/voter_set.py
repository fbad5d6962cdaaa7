"""A voter set as its leader sees it: the index and heartbeat round that a majority has reached.

A leader has one set, or two during joint consensus, when a condition must hold for both.
"""

from collections.abc import Collection, Mapping
from operator import attrgetter

from rewind_cluster.raft.messages import ReplicaId
from rewind_cluster.raft.progress import Progress
from rewind_cluster.raft.quorum import agreed_index, majority

_MATCH, _ROUND = attrgetter("match"), attrgetter("round")


class VoterSet:
    """One set of voters. `needed` is the number of followers that a majority requires, besides the leader."""

    def __init__(
        self, voters: Collection[ReplicaId], leader: ReplicaId, followers: Mapping[ReplicaId, Progress]
    ) -> None:
        self._has_leader = leader in voters
        self._others = [progress for replica, progress in followers.items() if replica in voters]
        self.needed = majority(len(voters)) - self._has_leader

    def agreed(self, persisted: int) -> int:
        """Return the highest index that is durable on a majority; `persisted` is the leader's."""
        indexes = [*map(_MATCH, self._others)]
        if self._has_leader:
            indexes.append(persisted)
        return agreed_index(indexes)

    def answered(self, current: int) -> int:
        """Return the highest round that a majority has answered; `current` is the one that the leader began last."""
        rounds = [*map(_ROUND, self._others)]
        if self._has_leader:
            rounds.append(current)
        return agreed_index(rounds)

    def is_heard(self, since_us: int) -> bool:
        """Return whether a majority has responded since `since_us`."""
        return sum(progress.heard_us > since_us for progress in self._others) >= self.needed

    def is_full(self, *, leader_full: bool) -> bool:
        """Return whether so many voters have full storage that no majority accepts events."""
        # A leader that is a voter and is full does not count, so one more follower must have space.
        return sum([not progress.full for progress in self._others]) < self.needed + (self._has_leader and leader_full)
