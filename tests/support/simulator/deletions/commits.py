"""The commit indexes of a world's partitions. They bound the states of a log that a client can have seen."""

from collections import defaultdict

from simulator.host import Host
from simulator.world import World


class Commits:
    """The observer of all replicas' commit indexes."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._floors: defaultdict[int, int] = defaultdict(int)
        self._ceilings: defaultdict[int, int] = defaultdict(int)
        world.turn_listeners.append(self._observe)

    def _observe(self, host: Host) -> None:
        for partition, replica in host.node.state.replicas.items():
            if replica.raft.commit > self._ceilings[partition]:
                self._ceilings[partition] = replica.raft.commit

    def floor(self, partition: int) -> int:
        """Return an index that a fresh read must reflect if it begins now."""
        replicas = (self._world.replica(host, partition) for host in self._world.hosts)
        self._floors[partition] = max([self._floors[partition], *(each.raft.commit for each in replicas if each)])
        return self._floors[partition]

    def ceiling(self, partition: int) -> int:
        """Return an index beyond which no answer so far can reflect anything."""
        return self._ceilings[partition]
