"""The commit indexes of a world's partitions. They bound the states of a log that a client can have seen."""

from bisect import bisect_left
from collections import defaultdict
from typing import TYPE_CHECKING

from rewind_cluster.deletion.erasure import COPY_AGE_MAX_US
from simulator.host import Host
from simulator.world import World

if TYPE_CHECKING:
    from rewind_node.partition.replica import Replica

# A follower counts as up to date when it hears from its leader, which may take an election timeout to notice its end.
# And simulated clocks run up to a tenth too slow.
COPY_SLACK_US = 2_000_000


class Commits:
    """The observer of all replicas' commit indexes."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._floors: defaultdict[int, int] = defaultdict(int)
        self._ceilings: defaultdict[int, int] = defaultdict(int)
        self._replicas: defaultdict[Host, dict[int, Replica]] = defaultdict(dict)
        self._history: defaultdict[int, list[tuple[int, int]]] = defaultdict(list)  # times and ceilings
        world.turn_listeners.append(self._observe)
        world.failed_turn_listeners.append(self._observe)

    def _observe(self, host: Host) -> None:
        # A replica is remembered, because it can commit and answer in the very turn that takes it out of service.
        replicas = self._replicas[host]
        replicas.update(host.node.state.replicas)
        for partition, replica in replicas.items():
            if replica.raft.commit > self._ceilings[partition]:
                self._ceilings[partition] = replica.raft.commit
                self._history[partition].append((self._world.now_us, replica.raft.commit))

    def floor(self, partition: int) -> int:
        """Return an index that a fresh read must reflect if it begins now."""
        replicas = (self._world.replica(host, partition) for host in self._world.hosts)
        self._floors[partition] = max([self._floors[partition], *(each.raft.commit for each in replicas if each)])
        return self._floors[partition]

    def copy_floor(self, partition: int) -> int:
        """Return an index that even a buffered event must reflect if it is handed out now."""
        history = self._history[partition]
        count = bisect_left(history, (self._world.now_us - COPY_AGE_MAX_US - COPY_SLACK_US, 0))
        return history[count - 1][1] if count else 0

    def ceiling(self, partition: int) -> int:
        """Return an index beyond which no answer so far can reflect anything."""
        return self._ceilings[partition]
