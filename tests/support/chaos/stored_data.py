"""The logs of a stopped node, read both from its store and through `rewind-node dump`.

The store has everything, including group state. The dump is what operators can see. Both must show the same logs.
"""

import subprocess
from contextlib import suppress
from dataclasses import dataclass, field

from histories.logs import StoredLog, log_of_store, logs_of_dump, views_of
from histories.uncompacted import EventKey, LoggedEvent, UncompactedLogs, events_of

from chaos.nodes import ChaosNode
from rewind_cluster.entry import Entry
from rewind_cluster.errors import DamagedError
from rewind_node.partition.applied.group_table import GroupTable
from rewind_node.storage.base.errors import StorageFailedError
from rewind_node.storage.data_directory import DataDirectory
from rewind_node.storage.log.store import NodeStore
from rewind_node.tools.local.local_cluster import PROGRAM

READ_PAST_CORRUPTION = "see the lines of the kind `damage`"  # The logs then list that corruption.


@dataclass(slots=True)
class StoredData:
    """The stored data of one node. `differences` lists where its dump disagrees with its store.

    `logs` have the original entries in place of compacted ones. `events` are those that each partition really holds.
    """

    logs: list[StoredLog] = field(default_factory=list)
    differences: list[str] = field(default_factory=list)
    events: dict[int, dict[EventKey, LoggedEvent]] = field(default_factory=dict)
    file_bytes: int = 0
    log_bytes: int = 0  # of all entries together


def read_stored_data(node: ChaosNode, entries: UncompactedLogs) -> StoredData:
    """Read a node's stored data. Raises `StorageError` or `DamagedError` if it cannot be opened."""
    holding = StoredData()
    dumped = {log.partition: log for log in _dump(node)}
    directory = DataDirectory.open(node.disk.path)
    try:
        for partition in directory.store.partitions():
            log = _log(directory.store, partition, node.name, entries)
            holding.logs.append(log)
            rows = _readable_entries(directory.store, partition)
            holding.log_bytes += sum(len(entry.data) for entry in rows)
            holding.events[partition] = {key: event for entry in rows for key, event in events_of(entry).items()}
            other = dumped.get(partition)
            if other is None or [each.digest for each in other.entries] != [each.digest.hex() for each in rows]:
                text = f"the dump of {node.name} shows another log of partition {partition} than its store holds"
                holding.differences.append(text)
                log.damage.append(text)  # a corrupt key causes this, so a corrupted node is allowed it
            if other is not None:
                log.damage.extend(other.damage)
    finally:
        directory.close()
    holding.file_bytes = node.disk.data_file.stat().st_size
    return holding


def _log(store: NodeStore, partition: int, name: str, entries: UncompactedLogs) -> StoredLog:
    log = log_of_store(store, partition, name, originals=entries.originals)
    log.groups = views_of(GroupTable(store.groups(partition))) if partition else None
    return log


def _readable_entries(store: NodeStore, partition: int) -> list[Entry]:
    """Return a log's entries as they are stored, up to the first corrupt one, which `log_of_store` reports."""
    rows: list[Entry] = []
    with suppress(DamagedError):
        rows.extend(map(Entry.decode, store.scan_entries(partition, 1, store.last_index(partition))))
    return rows


def _dump(node: ChaosNode) -> list[StoredLog]:
    """Return a node's logs as `rewind-node dump` prints them."""
    command = [*PROGRAM, "dump", str(node.disk.path)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as process:
        assert process.stdout is not None
        assert process.stderr is not None
        logs = logs_of_dump(node.name, process.stdout)
        complaint = process.stderr.read().decode(errors="replace").strip()
    if process.returncode and READ_PAST_CORRUPTION not in complaint:
        raise StorageFailedError(f"its dump ended with {process.returncode}: {complaint}")
    return logs
