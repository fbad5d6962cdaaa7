"""Deleting the replicas that the cluster needs here no more.

A replica is out of service as soon as the map says that its group has settled without it, for nobody tells it anything
any more. Its data goes some time later: one replica at a time, in slices, from this one place. Until then it
can be taken back for the next replica of its partition, unless it was damaged.
"""

from collections.abc import Callable

from rewind_cluster import levels
from rewind_cluster.errors import DamagedError
from rewind_cluster.names import CONTROL
from rewind_cluster.raft.messages import NOBODY
from rewind_node.placement.replica_ids import keep_id
from rewind_node.placement.reporting import own_id
from rewind_node.state import State

GRACE_US = 30_000_000  # should people find that something goes wrong, they can stop this node before its data goes
LOOK_INTERVAL_US = 1_000_000
SLICE_BYTES = 256 * 1024  # deleted and committed at once: the pages that LMDB frees meanwhile fit one page of its list


class Departures:
    """Replicas that go."""

    def __init__(self, state: State, withdraw: Callable[[int], None]) -> None:
        self._state = state
        self._withdraw = withdraw
        # Those out of service, and when their data goes: at once where that had begun before the last start.
        self._going = dict.fromkeys(state.store.half_dropped_partitions(), state.now_us)
        self._whole: set[int] = set()  # those of them that were sound, and of which nothing is deleted yet
        self._stuck: set[int] = set()  # what is left of them cannot be deleted
        self._look_us = 0

    def make_way(self, partition: int) -> bool:
        """Return whether anything of a partition is in the way of another replica; it goes at once if it may.

        A sound replica that is needed no more is in nobody's way: what it has stored is left to the caller.
        """
        state = self._state
        repair = state.repairs.get(partition)
        if partition in self._whole:
            self._whole.remove(partition)
            del self._going[partition]
            return False
        if partition in self._going:
            self._going[partition] = state.now_us
        elif partition not in state.replicas and repair is None:
            return partition in self._stuck
        elif self._is_needless(partition) or (repair is not None and repair.hopeless):
            self._begin(partition, state.now_us)
            return self.make_way(partition)
        return True

    def look(self) -> None:
        """Find who has to go."""
        if self._state.now_us < self._look_us:
            return
        self._look_us = self._state.now_us + LOOK_INTERVAL_US
        for partition in (*self._state.replicas, *self._state.repairs):
            if self._is_needless(partition):
                self._begin(partition, self._state.now_us + GRACE_US)
        if self._state.storage_full:  # no grace period, because appends are refused until the space is free
            self._going = dict.fromkeys(self._going, self._state.now_us)

    def _is_needless(self, partition: int) -> bool:
        state = self._state
        if partition == CONTROL or state.map is None or state.map.level < levels.PLACES:
            return False
        replica = own_id(state, partition)
        return replica != NOBODY and state.map.may_delete(partition, state.me.id, replica)

    def _begin(self, partition: int, due_us: int) -> None:
        state = self._state
        keep_id(state.store, partition, own_id(state, partition))
        if partition in state.replicas and state.replicas[partition].damage is None:
            self._whole.add(partition)
        self._withdraw(partition)
        self._going[partition] = due_us
        state.log.info("a replica is needed here no more: its data goes soon", partition=partition)

    @property
    def due(self) -> int | None:
        """The partition whose data is to be deleted next, None where there is none yet."""
        return next((partition for partition, due_us in self._going.items() if due_us <= self._state.now_us), None)

    def delete_slice(self, partition: int) -> None:
        """Delete some of a replica that is due; that is to be committed before the next slice."""
        state = self._state
        self._whole.discard(partition)
        try:
            if not state.store.drop_partition(partition, SLICE_BYTES):
                return
        except DamagedError as error:
            state.log.warning("the rest of a replica cannot be deleted", partition=partition, reason=str(error))
            self._stuck.add(partition)
        del self._going[partition]
