"""How a node comes by a new replica: a leader writes to it under an ID that this node's own map agrees with.

Never from the map alone: the group may still need the vote of the replica before.
"""

from collections.abc import Callable

from rewind_cluster import levels
from rewind_cluster.founding import NODES_MAX
from rewind_cluster.names import CONTROL
from rewind_cluster.placements import IDS_PER_RECORD
from rewind_cluster.raft.messages import ReplicaId
from rewind_node.placement.departures import Departures
from rewind_node.placement.replica_ids import highest_id
from rewind_node.state import State


class Arrivals:
    """Replicas that come."""

    def __init__(self, state: State, departures: Departures, adopt: Callable[[int, ReplicaId], None]) -> None:
        self._state = state
        self._departures = departures
        self._adopt = adopt

    def take_in(self, partition: int, replica: ReplicaId) -> bool:
        """Make the replica that a message is for, which is not here; return whether it is in service now."""
        state = self._state
        if not self._is_meant(partition, replica) or replica <= highest_id(state.store, partition):
            return False  # or it was here once, and has forgotten what it promised
        if self._departures.make_way(partition):
            return False
        self._adopt(partition, replica)
        return partition in state.replicas

    def _is_meant(self, partition: int, replica: ReplicaId) -> bool:
        """Return whether this node was given a replica of this ID. Those of the founding were here once."""
        state = self._state
        if state.map is None:
            return False
        if partition == CONTROL:  # which leads to the map: this node may know nothing yet
            return replica > NODES_MAX and CONTROL not in state.replicas and CONTROL not in state.repairs
        return (
            state.map.level >= levels.PLACES
            and partition in state.map.partitions
            and replica >= IDS_PER_RECORD
            and state.map.placement(partition).replicas.get(state.me.id) == replica
        )
