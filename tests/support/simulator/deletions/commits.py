"""The commit indexes of a world's partitions. They bound the states of a log that a client can have seen."""

from collections import defaultdict
from typing import TYPE_CHECKING

from simulator.host import Host
from simulator.world import World

if TYPE_CHECKING:
    from rewind_node.partition.replica import Replica


class Commits:
    """The observer of all replicas' commit indexes."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._floors: defaultdict[int, int] = defaultdict(int)
        self._ceilings: defaultdict[int, int] = defaultdict(int)
        self._replicas: defaultdict[Host, dict[int, Replica]] = defaultdict(dict)
        world.turn_listeners.append(self._observe)

    def _observe(self, host: Host) -> None:
        # A replica is remembered, because it can commit and answer in the very turn that takes it out of service.
        replicas = self._replicas[host]
        replicas.update(host.node.state.replicas)
        for partition, replica in replicas.items():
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
