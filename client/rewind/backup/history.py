"""The history check: the cluster's logs must continue those in the backup.

A cluster whose disks were all rolled back keeps its ID, and reuses log indexes. The backup may then be the only copy of
the lost events, so nothing may be added to it or deleted from it. Each entry's digest covers all earlier ones, so it is
enough to compare the backup's last entry of each log.

Compaction may have replaced that entry and its neighbours by one *gap* entry, which loses its digest. The gap must then
have the term of the backup's entry, and the entry before the gap must not have a later timestamp than the backup's.
This detects a rollback, because a rolled-back cluster holds new elections and gives new entries later timestamps.

The *cut* (the cluster's time, and the end of each log) must be taken after the repository was listed. Otherwise a
concurrent run's newer file would look like a rollback.
"""

from collections.abc import Sequence
from functools import partial

from rewind.backup.runtime import Runtime, Steps, wait
from rewind.backup.source import READS_IN_FLIGHT, LogCut, Source
from rewind_cluster.backups.chains import Chain
from rewind_cluster.backups.entries import split_entries
from rewind_cluster.backups.errors import BackupError, DamagedFileError
from rewind_cluster.backups.keys import BackupKey
from rewind_cluster.backups.layout import LogEnd
from rewind_cluster.backups.names import FileName
from rewind_cluster.backups.reader import BackupFile, read_header
from rewind_cluster.backups.repository import Repository
from rewind_cluster.entry import Entry
from rewind_cluster.errors import DamagedError
from rewind_cluster.util.formatting import shown_time


class RolledBackError(BackupError):
    """The cluster has lost entries that the backup holds."""

    def __init__(self, evidence: str) -> None:
        super().__init__(
            f"the cluster was rolled back: {evidence}; the backup may be the only copy of the lost events, so it is "
            'left as it is: follow "All machines were rolled back" in deploy/RECOVERY.md'
        )


def open_newest_file(
    runtime: Runtime, repository: Repository, chain: Chain, keys: Sequence[BackupKey]
) -> Steps[BackupFile | None]:
    """Open a chain's newest file whose table is intact, even if an earlier file is missing. Raises `WrongKeyError`."""
    for name in sorted(chain.sizes, reverse=True):
        try:
            return (yield from wait(runtime.call(partial(_open, repository, name, chain.sizes[name], keys))))
        except DamagedFileError:
            continue
    return None


def _open(repository: Repository, name: FileName, size: int, keys: Sequence[BackupKey]) -> BackupFile:
    # An unencrypted chain is opened even if there is a key. It is then only compared, and never continued.
    is_encrypted = not keys or read_header(repository, name, size).key_id is not None
    return BackupFile(repository, name, keys if is_encrypted else (), size)


def check_time(cut: LogCut, backup_time_us: int) -> None:
    """Raise `RolledBackError` unless a cut is later than a time in the backup. A cluster's clock never goes back."""
    if cut.time_us <= backup_time_us:
        raise RolledBackError(f"its time is {shown_time(cut.time_us)}, and the backup's {shown_time(backup_time_us)}")


def check_logs(source: Source, cut: LogCut, ends: Sequence[LogEnd]) -> Steps[None]:
    """Raise `RolledBackError` unless each log reaches the backup's last entry, and has the same entry there."""
    if len(ends) != len(cut.indexes):
        raise RolledBackError(f"it has {len(cut.indexes) - 1} partitions, and the backup {len(ends) - 1}")
    for partition, (end, index) in enumerate(zip(ends, cut.indexes, strict=True)):
        if index < end.index:
            raise RolledBackError(f"partition {partition} ends at entry {index}, and its backup at {end.index}")
    used = [(partition, end) for partition, end in enumerate(ends) if end.index]
    for start in range(0, len(used), READS_IN_FLIGHT):
        batch = used[start : start + READS_IN_FLIGHT]
        reads = [source.read_log(partition, end.index, end.index) for partition, end in batch]
        for (partition, end), read in zip(batch, reads, strict=True):
            entry = _first_entry(partition, (yield from wait(read)).data)
            if not (yield from _is_same_history(source, partition, entry, end)):
                raise RolledBackError(f"entry {end.index} of partition {partition} differs from the backup's")


def _is_same_history(source: Source, partition: int, entry: Entry, end: LogEnd) -> Steps[bool]:
    """Compare the backup's last entry with the cluster's `entry` that covers its index, which may be a gap."""
    if entry.index == end.index:
        return entry.digest == end.digest
    if not entry.first_index <= end.index < entry.index or entry.term != end.term:
        return False
    if entry.first_index == 1:
        return True
    chunk = yield from wait(source.read_log(partition, entry.first_index - 1, entry.first_index - 1))
    before = _first_entry(partition, chunk.data)
    if before.index >= entry.first_index:  # Another replica has answered, which has compacted more.
        return (yield from _is_same_history(source, partition, before, end))
    return before.last_timestamp <= end.timestamp


def _first_entry(partition: int, data: bytes) -> Entry:
    try:
        if not (entries := split_entries(data)):
            raise DamagedError("it is empty")
        return entries[0]
    except DamagedError as error:
        raise BackupError(f"a node sent a corrupt entry of partition {partition} ({error}): run again") from None
