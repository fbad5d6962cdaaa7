"""Repair of corrupt replicas.

A `Repair` checks a replica's log, and names the first index that it needs from other nodes (`wanted`). This module
fetches those entries, and loads the replica again when the repair is done. The replica then rebuilds its indexes
(`rewind_node.maintenance.rebuilds`). The throttle paces both like a copy.

An unrepairable replica of partition 0 no longer updates the map, but the node's other replicas keep serving and need to
know the contexts. So the node fetches partition 0's log from its leader and applies it to the map only. An
outdated node does the same, to learn of the nodes whose reports it needs.

A *stopped* replica is neither repaired nor deleted. That is one whose log has diverged, and every replica of a node
that is outdated, or whose partition 0 has diverged, because the contexts in its map may then be another history's.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import ClassVar

from rewind_cluster.entry import Entry
from rewind_cluster.errors import ProtocolError
from rewind_cluster.names import CONTROL
from rewind_cluster.protocol.peer_messages import EntriesAre, FetchEntries
from rewind_node.maintenance.rebuilds import mark_rebuild
from rewind_node.partition.applied.applying import apply_to_map
from rewind_node.partition.repair import FETCH_ENTRIES, FETCH_REPEAT_US, Repair, RepairPhase
from rewind_node.state import State
from rewind_node.state.commit_indexes import StoredCommit
from rewind_node.state.in_sync import FRESH_US

REPAIRS_MAX = 5  # after this many repairs without `SERVED_US` of service between, another would fail too
SERVED_US = 3600 * 1_000_000  # a repair counts as successful after this long in service
STOPPED = "it is stopped, because a data directory has gone back in time"


@dataclass(slots=True)
class RepairHistory:
    """The number of consecutive repairs of a replica, and when the last one finished."""

    repairs: int = 0
    ended_us: int = 0
    reason: str = ""  # of the last repair


class DamagedReplicas:
    """A node's corrupt replicas, by partition. The node calls `poll`, and the throttle `work`."""

    needs_commit: ClassVar[bool] = True  # It is a job of the throttle.

    def __init__(self, state: State, load_replica: Callable[[int], None]) -> None:
        self._state = state
        self._load_replica = load_replica
        self._fetched_us: dict[int, int] = {}  # when entries were last requested, by partition
        self._given_up: set[int] = set()  # unrepairable replicas that have been logged
        self._histories: dict[int, RepairHistory] = {}

    def start_repair(
        self,
        partition: int,
        reason: str,
        *,
        committed: int = 0,
        conflict: int = 0,
        acknowledged: int = 0,
        suspect_gap: int = 0,
    ) -> None:
        """Start to repair a replica that is already out of service, unless it must stop. `Repair` has the arguments.

        `suspect_gap` is a gap after which the log does not continue its own state. If rebuilding the indexes has not
        helped, that is a conflict: a trimmed gap has no digest to compare, and has joined another history to this log.
        """
        state = self._state
        assert state.bootstrap_record is not None
        fork_index = state.bootstrap_record.fork_index(partition)
        history = self._histories.setdefault(partition, RepairHistory())
        if state.now_us - history.ended_us >= SERVED_US:
            history.repairs = 0
        if reason == history.reason or history.repairs >= REPAIRS_MAX:
            conflict = conflict or suspect_gap
        history.reason = reason
        repair = state.repairs[partition] = Repair(
            state.store,
            partition,
            reason,
            fork_index,
            committed=committed,
            conflict=conflict,
            acknowledged=acknowledged,
        )
        stored = state.commit_indexes.of(partition, repair.replica)
        repair.committed = max(repair.committed, stored.index)
        if self.must_stop(partition, repair.replica):
            repair.stop(stored.diverged)
            return
        state.commit_indexes.advance([StoredCommit(partition, repair.replica, repair.committed)])
        history.repairs += 1
        if history.repairs > REPAIRS_MAX and not repair.unrepairable and not repair.conflict:
            repair.give_up(f"{reason}, which {REPAIRS_MAX} repairs have not fixed")
        self._state.log.error(
            "a replica is damaged and under quarantine", partition=partition, reason=repair.description
        )

    def must_stop(self, partition: int, replica: int) -> bool:
        """Return whether a replica must stay out of service with all its data."""
        state, control = self._state, self._state.repairs.get(CONTROL)
        control_id = control.replica if control else state.control.raft.replica if state.control else 0
        marks = state.commit_indexes.of(partition, replica), state.commit_indexes.of(CONTROL, control_id)
        return state.write_counts.outdated is not None or any(mark.diverged for mark in marks)

    def stop_all(self) -> None:
        """Stop all replicas. Those in service leave it at the end of the turn."""
        for repair in self._state.repairs.values():
            repair.stop()
        for replica in self._state.replicas.values():
            replica.quarantine(STOPPED)

    def mark_diverged(self, repair: Repair) -> None:
        """Store that a stopped replica has diverged."""
        state, partition = self._state, repair.partition
        state.commit_indexes.advance([StoredCommit(partition, repair.replica, repair.committed, repair.diverged)])
        state.store.commit()
        state.log.error("a replica has diverged from its leader", partition=partition, index=repair.diverged)
        if partition == CONTROL:
            self.stop_all()

    def cancel_repair(self, partition: int) -> None:
        """Abandon the repair of a replica whose data is no longer needed."""
        del self._state.repairs[partition], self._histories[partition]
        self._fetched_us.pop(partition, None)
        self._given_up.discard(partition)

    @property
    def is_active(self) -> bool:
        """Whether a repair is unfinished, even if it waits for another node."""
        return any(not repair.has_ended for repair in self._state.repairs.values())

    @property
    def is_due(self) -> bool:
        """Whether a slice could be done now."""
        return any(repair.has_work for repair in self._state.repairs.values())

    def work(self, *, wait: bool) -> bool:
        """Do a slice of one repair, unless the throttle says `wait`; return whether it did any."""
        repair = None if wait else next((each for each in self._state.repairs.values() if each.has_work), None)
        if repair is not None:
            repair.work()
            if repair.phase is RepairPhase.DONE:
                self._finish_repair(repair.partition, repair)
            elif repair.diverged:
                self.mark_diverged(repair)
            elif repair.wanted is not None:
                self._fetch_entries(repair, repair.wanted)
        return repair is not None

    def poll(self) -> None:
        """Repeat the requests for entries, and log the repairs that have failed; called ten times a second."""
        for partition, repair in self._state.repairs.items():
            if repair.unrepairable and partition not in self._given_up:
                self._given_up.add(partition)
                self._state.log.error("a replica cannot be repaired", partition=partition, reason=repair.description)
            if repair.wanted is not None:
                self._fetch_entries(repair, repair.wanted)
            elif self._follows_map(repair):
                self._fetch_entries(repair, self._state.cluster_map.index + 1)

    def _follows_map(self, repair: Repair) -> bool:
        """Return whether partition 0 stays out of service, and its leader's log continues this node's map."""
        mark = self._state.write_counts.outdated
        is_only_behind = mark is not None and not mark.has_taken_part and not repair.diverged
        return repair.partition == CONTROL and (repair.unrepairable or is_only_behind)

    def _fetch_entries(self, repair: Repair, first: int) -> None:
        state = self._state
        partition = repair.partition
        if state.now_us - self._fetched_us.get(partition, -FETCH_REPEAT_US) < FETCH_REPEAT_US:
            return
        self._fetched_us[partition] = state.now_us
        reports = state.peers.current_reports(state.now_us, FRESH_US).values()
        has_leader = any(
            row.role == "leader" for each in reports for row in each.status.replicas if row.partition == partition
        )
        last, leaderless = first + FETCH_ENTRIES - 1, not has_leader and not repair.has_ended
        message = FetchEntries(state.cluster_id, partition, repair.replica, first, last, leaderless)
        # All nodes are asked, because the leader may be newer than the membership known here.
        for link in state.peers.primary_links:
            state.peers.send(link, message)

    def received(self, message: EntriesAre, frames: Sequence[bytes]) -> None:
        """Handle fetched committed entries. Raises `ClusterError` if they do not fit the log."""
        repair = self._state.repairs.get(message.partition)
        if repair is None or message.replica != repair.replica:
            return
        if not repair.has_ended:
            wanted = repair.wanted
            repair.received(message.first, frames, message.compacted, verified=message.verified)
            if repair.diverged:
                self.mark_diverged(repair)
            if repair.wanted != wanted:
                self._fetched_us.pop(message.partition, None)  # The next corrupt entry is requested at once.
        elif self._follows_map(repair) and message.verified:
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
        if partition != CONTROL:
            mark_rebuild(state.store, partition)
        state.store.commit()
        del self._state.repairs[partition]
        self._histories[partition].ended_us = state.now_us
        self._fetched_us.pop(partition, None)
        state.log.warning("a replica has been repaired", partition=partition, entries=repair.repaired)
        self._load_replica(partition)
