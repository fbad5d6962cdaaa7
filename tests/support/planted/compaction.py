"""Planted bugs of log compaction. The model of `compaction_model` or a run of `compaction_scripts` shows each."""

from collections.abc import Callable
from typing import Any

from planted import compaction_scripts as scripts
from planted.plant import Change, Plant
from rewind_cluster.raft import acceptance
from rewind_node.maintenance.compactor import Compactor
from rewind_node.partition.applied.applying import EventIndex
from rewind_node.partition.applied.snapshots import SnapshotState
from rewind_node.partition.data_leader import DataLeader
from rewind_node.partition.data_partition import DataPartition
from rewind_node.partition.deletion import entry_compaction
from rewind_node.partition.deletion.compaction import Compaction
from rewind_node.partition.indexes.stream_index import StreamIndex
from rewind_node.partition.repair import Repair
from rewind_node.partition.replica import Replica
from rewind_node.storage.log.store import NodeStore


def _plant(name: str, where: Callable[..., Any] | property, old: str, new: str) -> Plant:
    """Return the plant that replaces one line of a function."""
    return Plant(name, name, "", 0, (), (Change(where, f"\n- {old}\n+ {new}\n"),))


IN_MODEL = (
    _plant(
        "progress stored before its deletions are carried out",
        Compaction._walk,
        "walked_bytes += _size(entries)",
        "self.resume_index = min(first, self._last)",
    ),
    _plant(
        "merged gap keeps the lowest horizon",
        entry_compaction.as_gap,
        "horizon = max(horizon, *(entry.horizon for entry in entries))",
        "horizon = min([entry.horizon for entry in entries if entry.horizon] or [horizon])",
    ),
    _plant(
        "gap loses its watermarks",
        entry_compaction.as_gap,
        'body = b"".join(map(pack_watermark, watermarks.values()))',
        'body = b""',
    ),
    _plant(
        "gap spans two terms",
        entry_compaction.merge_gaps,
        "keys = zip(is_dead, (entry.term for entry in entries), ends_gap, strict=True)",
        "keys = zip(is_dead, [0] * len(entries), ends_gap, strict=True)",
    ),
    _plant(
        "deletion dropped by its own compaction",
        entry_compaction.remove_events,
        "body.append(bytes(entry.body[record.offset : record.offset + record.length]))",
        "pass",
    ),
    _plant(
        "deletion acts on later entries",
        entry_compaction._deletes,
        "later = (each for index, each in deletions.get(stream, ()) if entry.index <= index)",
        "later = (each for _, each in deletions.get(stream, ()))",
    ),
    _plant(
        "deletion acts on another context",
        Compaction._without_deleted_events,
        "return remove_events(entry, self._deletions[entry.context], self.horizon, self._reductions)",
        "return remove_events(entry, next(iter(self._deletions.values())), self.horizon, self._reductions)",
    ),
    _plant(
        "first part of the snapshot compacted",
        Compaction.__init__,
        "self._last = snapshot.first - 1  # No entry after this one is touched.",
        "self._last = min(snapshot.first, snapshot.last - 1)",
    ),
    _plant(
        "entries under a later watermark not searched",
        Compaction._find_deleted_events,
        "targets.update(row.index for row in rows)",
        "pass",
    ),
    _plant(
        "installed snapshot not checkpointed",
        EventIndex._apply_snapshot,
        "self._replaces_tables = is_verified = True",
        "is_verified = True",
    ),
    _plant(
        "merge drops rows before compaction",
        StreamIndex._needed_items,
        "name: each.first_version for name, each in deletions.items() if each.index <= self.segments.compacted",
        "name: each.first_version for name, each in deletions.items()",
    ),
    _plant("repair from a less compacted log", Repair.received, "if compacted < self.compacted:", "if False:"),
    _plant(
        "receiver does not trim a gap",
        acceptance._missing_part,
        "return gap.trimmed(first, log.entry(first - 1).digest)",
        "return gap",
    ),
    _plant("covered indexes not counted", NodeStore.rewrite_entries, "self._set_counted_end(partition, end)", "pass"),
)

ON_FULL_DISKS = _plant(
    "postponed entries count as compacted", Compaction._without_growth, "self.has_postponed = True", "pass"
)

IN_SCRIPTS = (
    (
        _plant(
            "incomplete replica serves",
            DataPartition.is_complete,
            "return self.index.snapshots.is_complete",
            "return True",
        ),
        scripts.incomplete_replica_serves_nothing,
    ),
    (
        _plant(
            "horizon not checkpointed",
            SnapshotState.put,
            "self._store.put_snapshot_row(self._partition, row)",
            "self._store.put_snapshot_row(self._partition, row._replace(horizon=0))",
        ),
        scripts.incomplete_replica_serves_nothing,
    ),
    (
        _plant(
            "leads with unapplied gaps",
            Replica._may_lead,
            "if not self.is_complete or self.applied < self.raft.log.horizon:",
            "if not self.is_complete:",
        ),
        scripts.receiver_of_unapplied_gaps_is_elected,
    ),
    (
        _plant(
            "snapshot with unapplied entries",
            DataLeader._log_snapshot,
            "if self._replica.applied < self._raft.log.last_index or self._raft.transferring:",
            "if self._raft.transferring:",
        ),
        scripts.snapshot_under_load,
    ),
    (
        _plant("repair from the cache", Compactor._start, "replica.raft.log.evict_through(compaction.horizon)", "pass"),
        scripts.repair_after_compaction,
    ),
    (
        _plant(
            "compaction continues after a repair",
            Compactor.work,
            "if self._state.replicas.get(replica.partition) is replica and replica.damage is None:",
            "if replica.damage is not None:\n"
            "+     self._running[replica.partition] = running\n"
            "+     if self._state.replicas.get(replica.partition, replica) is not replica:\n"
            "+         self._slice(self._running.pop(replica.partition))\n"
            "+ else:",
        ),
        scripts.repair_during_compaction,
    ),
    (
        _plant(
            "compaction resumes after a repair",
            Repair._restore_entries,
            "delete_progress(self._store, self.partition)",
            "pass",
        ),
        scripts.repair_between_restarts,
    ),
    (
        _plant(
            "compaction resumes after a rollback",
            Compactor.__init__,
            "compaction_progress.delete_progress_after_rollback(state.store)",
            "state.store.engine.has_version_mark = True",
        ),
        scripts.repair_by_an_older_version,
    ),
)
