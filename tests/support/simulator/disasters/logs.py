"""Logs as lists of entries: those on a disk, those that a cluster has committed, and those that a restore gives."""

from collections.abc import Mapping, Sequence
from contextlib import suppress

from rewind_cluster.backups.keys import BackupKey
from rewind_cluster.clock import microseconds
from rewind_cluster.entry import RECORDS, Entry
from rewind_cluster.errors import DamagedError
from rewind_cluster.names import CONTROL
from rewind_node.exits import UsageError
from rewind_node.formation.log_report import held_partitions
from rewind_node.partition.deletion.entry_compaction import watermarks_of
from rewind_node.storage.data_directory import init_or_check_format
from rewind_node.storage.engine.memory_engine import MemoryEngine
from rewind_node.storage.log.store import NodeStore
from rewind_node.tools.restore.options import RestoreOptions
from rewind_node.tools.restore.restorer import Restorer
from simulator.disasters.memory_repository import MemoryRepository
from simulator.world import World

Logs = dict[int, list[Entry]]  # by partition

KEYS = (BackupKey.of("5e" * 32),)


def open_store(engine: MemoryEngine) -> NodeStore:
    """Return the store on a disk, which may be empty."""
    init_or_check_format(engine)
    return NodeStore(engine)


def read_log(world: World, store: NodeStore, partition: int) -> list[Entry]:
    """Return a stored log up to its first corrupt entry, with the originals in place of compacted entries.

    Compacted entries are of no use without the snapshot at their horizon, so only the prefix that lacks none counts.
    """
    entries: list[Entry] = []
    horizon = complete = 0
    with suppress(DamagedError):
        while len(entries) < store.farthest_index(partition):
            entry = Entry.decode(store.entry(partition, len(entries) + 1))
            entries += world.uncompacted.of(partition).originals(entry)
            horizon = max(horizon, entry.horizon)
            if horizon <= len(entries):
                complete = len(entries)
    return entries[:complete]


def read_logs(world: World, store: NodeStore) -> Logs:
    """Return all logs of a store."""
    return {partition: read_log(world, store, partition) for partition in held_partitions(store)}


def committed_logs(world: World) -> Logs:
    """Return the longest log that a running node has applied, of each partition."""
    logs = {}
    for partition in range(world.shape.partitions + 1):
        replicas = [replica for host in world.hosts if (replica := world.replica(host, partition))]
        logs[partition] = max((read_log(world, each.store, partition)[: each.applied] for each in replicas), key=len)
    return logs


def deleted_contexts(logs: Logs) -> set[int]:
    """Return the contexts that a data partition has deleted."""
    entries = (entry for partition, log in logs.items() if partition != CONTROL for entry in log)
    return {mark.context for entry in entries for mark in watermarks_of(entry) if mark.deleted_at}


def repository_of(files: Mapping[str, bytes]) -> MemoryRepository:
    """Return a repository with a copy of these files."""
    repository = MemoryRepository()
    repository.files = dict(files)
    return repository


def restored_store(files: Mapping[str, bytes], cluster_id: str, until_us: int, split: int = 1) -> NodeStore:
    """Restore a backup into an empty store. Raises as `Restorer.restore` does."""
    store = open_store(MemoryEngine())
    options = RestoreOptions(cluster_id=cluster_id, keys=KEYS, force=True, split=split, undo_protections=True)
    Restorer(store, repository_of(files), options).restore(until_us)
    return store


def is_compacted_away(error: Exception) -> bool:
    """Return whether a restore was refused because its time lies before a compaction."""
    return isinstance(error, UsageError) and "compacted before they were backed up" in error.message


def log_until(log: Sequence[Entry], until_us: int) -> list[Entry]:
    """Return a log up to its last entry of records that begins at or before a time."""
    ends = (entry.index for entry in log if entry.kind is RECORDS and microseconds(entry.timestamp) <= until_us)
    return list(log[: max(ends, default=0)])


def common_length(one: Sequence[Entry], other: Sequence[Entry]) -> int:
    """Return the number of entries with which two logs begin alike."""
    differences = (place for place, pair in enumerate(zip(one, other, strict=False)) if pair[0].data != pair[1].data)
    return next(differences, min(len(one), len(other)))


def last_position(log: Sequence[Entry], context: int) -> int:
    """Return the position of a context's last event in a log, or 0."""
    entries = (entry for entry in reversed(log) if entry.context == context and entry.event_count)
    return next((entry.first_position + entry.event_count - 1 for entry in entries), 0)
