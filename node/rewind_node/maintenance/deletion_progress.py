"""The progress of deletions: what each leader waits for, and when it logs that deleted data is gone.

A `GONE` record names a snapshot in a partition's log, and states that nothing deleted before that snapshot is left in
any node's files. Nodes report what their files hold (`FilesReport`), and the leader logs the record when:

1. The partition's placement has converged: no replica is being moved.
2. Every replica has compacted its log up to that snapshot, and its node has defragmented its database since.
3. Every other node has no remains of a former replica.

All reports must name the current placement. A node is sent entries only under a placement that the sender knows, so no
node can have received a copy that the reports miss.
"""

from collections import defaultdict
from collections.abc import Mapping

from msgspec.structs import replace

from rewind_cluster.deletion.progress import DeletionsReport, FilesReport, Stage, WaitingReport
from rewind_node.maintenance.compactor import Compactor
from rewind_node.maintenance.defragmenter import Defragmenter
from rewind_node.partition.applied.pending_deletions import Gone, pack_gone
from rewind_node.partition.data_partition import DataPartition
from rewind_node.state import State, is_map_current
from rewind_node.state.in_sync import FRESH_US

Files = Mapping[str, FilesReport]  # the reports on one partition, by node ID


def pending_since(state: State, replica: DataPartition) -> int:
    """Return the timestamp of a partition's oldest deletion that is not gone, or 0 if there is none.

    A context is deleted in partition 0 first. Only later does this partition log the final low watermark that expires
    all its events. The deletion counts as pending in between, too.
    """
    index = replica.index
    times = [state.cluster_map.deleted_at[context] for context in replica.deleted_contexts.unended(1)]
    return min(filter(None, [index.snapshots.pending.pending_since(state.cluster_id), *times]), default=0)


def waiting_report(state: State, replica: DataPartition) -> WaitingReport | None:
    """Return what a partition that this node leads waits for, or None if all its deletions are gone."""
    since = pending_since(state, replica)
    if not since:
        return None
    known = next((each for each in state.deletions.waiting if each.partition == replica.partition), None)
    stage, nodes = (known.stage, known.nodes) if known else (Stage.COMPACTION.value, ())
    return WaitingReport(replica.partition, since, stage, nodes)


def all_waiting(state: State) -> list[WaitingReport]:
    """Return the leaders' latest reports, by partition."""
    partitions = state.map.partitions if state.map else ()
    rows = {row.partition: row for report in _reports(state).values() for row in report.waiting}
    return [rows[partition] for partition in sorted(rows) if partition in partitions]


def _reports(state: State) -> dict[str, DeletionsReport]:
    current = state.peers.current_reports(state.now_us, FRESH_US)
    return {node: report.deletions for node, report in current.items()} | {state.me.id: state.deletions}


class DeletionProgress:
    """The periodic work for deletions: this node's report, its defragmentations, and logging `GONE` as a leader."""

    def __init__(self, state: State, compactor: Compactor, defragmenter: Defragmenter) -> None:
        self._state = state
        self._compactor = compactor
        self._defragmenter = defragmenter
        self._logged: dict[int, tuple[int, int]] = {}  # By partition: term and snapshot of the last `GONE` proposed.

    def work(self) -> None:
        """Update `state.deletions`, and act on the reports. Call it once before each periodic report."""
        state = self._state
        waiting = all_waiting(state)
        holds = self._compactor.holds
        files = (
            self._defragmenter.files_reports([row.partition for row in waiting], holds.partitions) if waiting else ()
        )
        self._defragmenter.poll(files, waiting, is_compacting=self._compactor.is_active or holds.awaits_reports)
        holds.are_suspended = self._defragmenter.awaits_held_passes
        state.is_defragmenting = self._defragmenter.is_active
        # A map that is replayed after a restart may name an older placement than this node has acted on.
        files = files if files and is_map_current(state) else ()
        # The report is set twice, because `_lead` must see this node's new `files` before it can say what waits.
        lacks_room = self._compactor.lacks_room or self._defragmenter.lacks_room
        state.deletions = DeletionsReport((), files, lacks_room, bool(self._defragmenter.failure), holds.removed_at())
        reports = _reports(state)
        by_partition: defaultdict[int, dict[str, FilesReport]] = defaultdict(dict)
        for node, report in reports.items():
            for row in report.files:
                by_partition[row.partition][node] = row
        led = [each for each in state.replicas.values() if isinstance(each, DataPartition) and each.leading]
        rows = (self._lead(each, by_partition[each.partition], reports) for each in led if each.is_complete)
        state.deletions = replace(state.deletions, waiting=tuple(filter(None, rows)))
        oldest = min((row.since for row in all_waiting(state)), default=0)
        state.metrics.deletion_waiting = state.age_us(oldest) // 1_000_000 if oldest else 0

    def _lead(
        self, replica: DataPartition, files: Files, reports: Mapping[str, DeletionsReport]
    ) -> WaitingReport | None:
        """Log `GONE` if the reports allow it, and return what the partition's deletions wait for."""
        state = self._state
        since = pending_since(state, replica)
        if not since:
            return None
        obstacles = self._obstacles(replica, files, reports)
        if not obstacles:
            self._log_gone(replica, files)
        stage = next((stage for stage in Stage if stage in obstacles), Stage.DEFRAG)
        names = sorted(map(state.name_of, set(obstacles.get(stage, ()))))
        has_erasure = replica.index.deletions.last_erasure > replica.index.snapshots.pending.gone_snapshot(
            state.cluster_id
        )
        return WaitingReport(replica.partition, since, stage.value, tuple(names), has_erasure)

    def _obstacles(
        self, replica: DataPartition, files: Files, reports: Mapping[str, DeletionsReport]
    ) -> dict[Stage, list[str]]:
        """Return the nodes that a partition's next `GONE` waits for, by the stage that they are in."""
        state, raft = self._state, replica.raft
        placement = state.cluster_map.placement(replica.partition)
        gone_snapshot = replica.index.snapshots.pending.gone_snapshot(state.cluster_id)
        obstacles: defaultdict[Stage, list[str]] = defaultdict(list)
        members = {member.node: number for number, member in raft.membership.members.items()}
        converged = state.cluster_map.converged(replica.partition)
        if converged.index != placement.index or members != placement.replicas:
            obstacles[Stage.MOVE] = [node for node, _ in placement.replicas.items() ^ converged.replicas.items()]
        for node in state.cluster_map.nodes:
            # `wanted` is the ID of the replica that the node should have, or 0 if it should have none.
            row, wanted = files.get(node), placement.replicas.get(node, 0)
            if node not in reports:
                obstacles[Stage.DOWN].append(node)
            elif row is None and not wanted:  # It is awaited, but not named: only its report is missing, as in a join.
                obstacles.setdefault(Stage.COMPACTION, [])
            elif row is not None and row.is_held and row.compacted <= gone_snapshot:
                obstacles[Stage.BACKUP].append(node)
            elif row is None or (wanted and (row.replica != wanted or row.compacted <= gone_snapshot)):
                obstacles[Stage.NO_SPACE if reports[node].lacks_room else Stage.COMPACTION].append(node)
            elif row.placement != placement.index or row.replica != wanted:
                obstacles[Stage.MOVE].append(node)
            elif row.defragged <= gone_snapshot if wanted else not row.is_clean:
                obstacles[Stage.NO_SPACE if reports[node].lacks_room else Stage.DEFRAG].append(node)
        awaited = {node for nodes in obstacles.values() for node in nodes}
        if failed := [node for node, report in reports.items() if report.has_failed and node in awaited]:
            obstacles[Stage.FAILED] = failed
        return obstacles

    def _log_gone(self, replica: DataPartition, files: Files) -> None:
        """Log `GONE` for the newest snapshot that all replicas' defragmentations cover, at most once per term."""
        state = self._state
        members = (files[member.node] for member in replica.raft.membership.members.values())
        snapshot, timestamp = min((row.defragged, row.timestamp) for row in members)
        proposal = replica.raft.term, snapshot
        if self._logged.get(replica.partition) == proposal:
            return
        if replica.leader and replica.leader.log(pack_gone(Gone(snapshot, timestamp, state.cluster_id)), state.wall_us):
            self._logged[replica.partition] = proposal
