"""Repair of corrupt replicas, and the background scrub that finds corruption before a reader does.

A `Repair` checks a replica's log, and names the first index that it needs from other nodes (`wanted`). This module
fetches those entries, and loads the replica again when the repair is done. The *scrub* reads all logs and verifies
them. The node calls `work` ten times a second, and each call does only a little of both, so that a corrupt replica
costs the healthy ones a few milliseconds a second.

An unrepairable replica of partition 0 no longer updates the map, but the node's other replicas keep serving and need to
know the contexts. So the node fetches partition 0's log from its leader and applies it to the map only.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass

from rewind_cluster.entry import Entry
from rewind_cluster.errors import DamagedError, ProtocolError
from rewind_cluster.names import CONTROL
from rewind_cluster.protocol.peer_messages import EntriesAre, FetchEntries
from rewind_node.partition.applied.applying import apply_to_map
from rewind_node.partition.repair import FETCH_ENTRIES, LogCheck, Repair
from rewind_node.partition.replica import Replica
from rewind_node.state import State

FETCH_REPEAT_US = 500_000
REPAIRS_MAX = 5  # after this many repairs without `SERVED_US` of service between, another would fail too
SERVED_US = 3600 * 1_000_000  # a repair counts as successful after this long in service
SCRUB_BYTES = 64 * 1024  # the scrub verifies this much ten times a second: about 50 GB a day
SCRUB_PAUSE_US = 3600 * 1_000_000  # the pause between two passes over all logs


@dataclass(frozen=True, slots=True)
class Scrub:
    """The scrub's progress through the log of one replica."""

    replica: Replica
    check: LogCheck


@dataclass(slots=True)
class RepairHistory:
    """The number of consecutive repairs of a replica, and when the last one finished."""

    repairs: int = 0
    ended_us: int = 0


class DamagedReplicas:
    """A node's corrupt replicas, by partition, and the scrub of the others."""

    def __init__(self, state: State, load_replica: Callable[[int], None]) -> None:
        self._state = state
        self._load_replica = load_replica
        self._fetched_us: dict[int, int] = {}  # when entries were last requested, by partition
        self._given_up: set[int] = set()  # unrepairable replicas that have been logged
        self._histories: dict[int, RepairHistory] = {}
        self._scrub: Scrub | None = None
        self._scrubbed: set[int] = set()
        self._scrub_us = state.now_us + SCRUB_PAUSE_US  # when the next pass over all logs begins

    def start_repair(self, partition: int, reason: str) -> None:
        """Start to repair a replica that is already out of service."""
        assert self._state.bootstrap_record is not None
        fork_index = self._state.bootstrap_record.fork_index(partition)
        repair = self._state.repairs[partition] = Repair(self._state.store, partition, reason, fork_index)
        history = self._histories.setdefault(partition, RepairHistory())
        if self._state.now_us - history.ended_us >= SERVED_US:
            history.repairs = 0
        history.repairs += 1
        if history.repairs > REPAIRS_MAX and not repair.unrepairable:
            repair.give_up(f"{reason}, which {REPAIRS_MAX} repairs have not fixed")
        self._state.log.error(
            "a replica is damaged and under quarantine", partition=partition, reason=repair.description
        )

    def cancel_repair(self, partition: int) -> None:
        """Abandon the repair of a replica whose data is no longer needed."""
        del self._state.repairs[partition], self._histories[partition]
        self._fetched_us.pop(partition, None)
        self._given_up.discard(partition)

    def work(self) -> None:
        """Do one slice of each repair and of the scrub."""
        for partition, repair in list(self._state.repairs.items()):
            repair.work()
            if repair.unrepairable and partition not in self._given_up:
                self._given_up.add(partition)
                self._state.log.error("a replica cannot be repaired", partition=partition, reason=repair.description)
            if repair.wanted is not None:
                self._fetch_entries(repair, repair.wanted)
            elif repair.unrepairable and partition == CONTROL:
                self._fetch_entries(repair, self._state.cluster_map.index + 1)
            if repair.done:
                self._finish_repair(partition, repair)
        self._scrub_slice()

    def resume(self) -> None:
        """Continue the slices that have waited for the disk."""
        for repair in self._state.repairs.values():
            repair.resume()
        if self._scrub is not None and self._scrub.check.is_waiting:
            self._scrub_slice()

    def _fetch_entries(self, repair: Repair, first: int) -> None:
        state = self._state
        partition = repair.partition
        if state.now_us - self._fetched_us.get(partition, -FETCH_REPEAT_US) < FETCH_REPEAT_US:
            return
        self._fetched_us[partition] = state.now_us
        message = FetchEntries(state.cluster_id, partition, repair.replica, first, first + FETCH_ENTRIES - 1)
        # All nodes are asked, because the leader may be newer than the membership known here.
        for link in state.peers.primary_links:
            state.peers.send(link, message)

    def received(self, message: EntriesAre, frames: Sequence[bytes]) -> None:
        """Handle fetched committed entries. Raises `ClusterError` if they do not fit the log."""
        repair = self._state.repairs.get(message.partition)
        if repair is None or message.replica != repair.replica:
            return
        if not repair.unrepairable:
            repair.received(message.first, frames, message.compacted)
        elif message.partition == CONTROL:
            self._apply_to_map(message.first, frames)

    def _apply_to_map(self, first: int, frames: Sequence[bytes]) -> None:
        cluster_map = self._state.cluster_map
        if first != cluster_map.index + 1:
            return  # several nodes were asked, and another has already answered
        for data in frames:
            entry = Entry.decode(data)
            if entry.index != cluster_map.index + 1:
                raise ProtocolError(f"entry {entry.index} of partition 0 came after {cluster_map.index}")
            apply_to_map(cluster_map, entry)
            self._fetched_us.pop(CONTROL, None)  # there may be more: the next call asks at once

    def _finish_repair(self, partition: int, repair: Repair) -> None:
        state = self._state
        state.store.commit()
        del self._state.repairs[partition]
        self._histories[partition].ended_us = state.now_us
        self._fetched_us.pop(partition, None)
        state.log.warning("a replica has been repaired", partition=partition, entries=repair.repaired)
        self._load_replica(partition)

    # Scrubbing.

    def _scrub_slice(self) -> None:
        state = self._state
        if state.now_us < self._scrub_us:
            return
        partition = next((number for number in state.replicas if number not in self._scrubbed), None)
        if partition is None:
            self._scrubbed.clear()
            self._scrub_us = state.now_us + SCRUB_PAUSE_US
            return
        replica = state.replicas[partition]
        # The replica may have left service since the last slice.
        if self._scrub is None or self._scrub.replica is not replica:
            self._scrub = Scrub(replica, LogCheck(state.store, partition))
        try:
            if self._scrub.check.walk(replica.applied, SCRUB_BYTES):
                self._scrubbed.add(partition)
                self._scrub = None
        except DamagedError as error:
            self._scrub = None
            state.touch(replica)
            replica.quarantine(str(error))
