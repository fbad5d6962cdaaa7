"""The history check: the cluster's logs must continue those in the backup.

A cluster whose disks were all rolled back keeps its ID, and reuses log indexes. The backup may then be the only copy of
the lost events, so nothing may be added to it or deleted from it. Each entry's digest covers all earlier ones, so it is
enough to compare the backup's last entry of each log.

The cut must be taken *after* the listing, or a concurrent run's newer file would look like a rollback.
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
    """Open a chain's newest file whose table is intact, even behind a hole. Raises `WrongKeyError`."""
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
    """Raise `RolledBackError` unless each log reaches the backup's last entry, and has the same digest there."""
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
            chunk = yield from wait(read)
            if _digests(partition, chunk.data) != [end.digest]:
                raise RolledBackError(f"entry {end.index} of partition {partition} differs from the backup's")


def _digests(partition: int, data: bytes) -> list[bytes]:
    try:
        return [entry.digest for entry in split_entries(data)]
    except DamagedError as error:
        raise BackupError(f"a node sent a corrupt entry of partition {partition} ({error}): run again") from None
