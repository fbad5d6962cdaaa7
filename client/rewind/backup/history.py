"""The history check: the cluster's logs must continue those in the backup.

A cluster whose disks were all rolled back keeps its ID, and reuses log indexes. The backup may then be the only copy of
the lost events, so nothing may be added to it or deleted from it. Each entry's digest covers all earlier ones, so it is
enough to compare the backup's last entry of each log.

Compaction may have replaced that entry and its neighbours by one *gap* entry, which loses its digest. The gap must then
have the term of the backup's entry, and the entry before the gap must not have a later timestamp than the backup's.
This detects a rollback, because a rolled-back cluster holds new elections and gives new entries later timestamps.

The *cut* (the cluster's time, and the end of each log) must be taken after the repository was listed. Otherwise a
concurrent run's newer file would look like a rollback.

A copy of a cluster, started from its disks, has the same ID too. If both write to one repository, each fails this check
at the other's files. It is no rollback if the cluster's nodes have run without a break since before such a file's time.

Otherwise a run cannot tell the two apart.
"""

from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from heapq import nlargest

from rewind.backup.runtime import BackupSteps, Runtime, wait
from rewind.backup.source import READS_IN_FLIGHT, LogCut, Source
from rewind.errors import RewindError
from rewind_cluster.backups.chains import Chain
from rewind_cluster.backups.entries import split_entries
from rewind_cluster.backups.errors import BackupError, DamagedFileError, UnreadableFileError
from rewind_cluster.backups.keys import BackupKey
from rewind_cluster.backups.layout import LogEnd
from rewind_cluster.backups.names import FileName, chain_start_us
from rewind_cluster.backups.reader import BackupFile, read_header
from rewind_cluster.backups.repository import Repository
from rewind_cluster.entry import Entry
from rewind_cluster.errors import DamagedError
from rewind_cluster.protocol.client_messages import BackupProblem
from rewind_cluster.util.formatting import shown_time

BRANCHES_CHECKED = 4  # A copy's branch is among the newest, because the first run that meets it stops writing.
UNREADABLE_FILES_MAX = 8  # An archived chain has thousands of files, and each attempt is a request.


class RolledBackError(BackupError):
    """The cluster lacks entries that the backup holds. `file` ends with them, and is None for a difference in time."""

    def __init__(self, evidence: str, file: FileName | None = None) -> None:
        super().__init__(
            f"the cluster was rolled back: {evidence}; the backup may be the only copy of the lost events, so it is "
            'left as it is: follow "All machines were rolled back" in docs/operate/recovery.md, unless a copy of the '
            'cluster has used this repository: then see "Copies of a cluster" in docs/operate/backup.md'
        )
        self.evidence = evidence
        self.file = file


class ClusterCopyError(RolledBackError):
    """Two clusters with one ID use the same repository."""

    def __str__(self) -> str:
        assert self.file is not None
        return (
            f"a copy of the cluster writes to this repository, or this cluster is the copy: {self.file.path} came from "
            f"another cluster with the same ID while this one was running ({self.evidence}); do not restore it, and "
            'follow "Copies of a cluster" in docs/operate/backup.md'
        )


def diagnose(source: Source, error: RolledBackError) -> BackupSteps[RolledBackError]:
    """Tell a rollback from a copy of the cluster, report it to the nodes, and return the error to raise."""
    if error.file is not None and (since_us := (yield from source.running_since_us())) is not None:
        with suppress(RewindError):
            # A file from the future means that the clocks were rolled back too.
            if since_us < (error.file.time_us or chain_start_us(error.file.chain)) < (yield from source.cut()).time_us:
                yield from source.report_problem(BackupProblem.COPY)
                return ClusterCopyError(error.evidence, error.file)
    yield from source.report_problem(BackupProblem.ROLLBACK)
    return error


class HistoryChecker:
    """The check of stored chains against the cluster's logs."""

    def __init__(self, runtime: Runtime, source: Source, repository: Repository, keys: Sequence[BackupKey]) -> None:
        self._runtime = runtime
        self._source = source
        self._repository = repository
        self._keys = keys

    def check(self, chain: Chain, cut: LogCut) -> BackupSteps[BackupFile | None]:
        """Check that the logs continue a chain's newest branches, and return its newest file whose table is intact.

        Raises `RolledBackError`, or `WrongKeyError` or `UnreadableFileError` if the chain cannot be compared.
        """
        if (newest := (yield from self._open_newest(chain))) is None:
            return None
        yield from check_logs(self._source, cut, newest.table.ends, newest.name)
        parents = {name.parent for name in chain.sizes}
        last_files = (name for name in chain.sizes if name.id not in parents and name < newest.name)
        for name in nlargest(BRANCHES_CHECKED, last_files):
            with suppress(DamagedFileError):
                yield from check_logs(self._source, cut, (yield from self._open(chain, name)).table.ends, name)
        return newest

    def _open_newest(self, chain: Chain) -> BackupSteps[BackupFile | None]:
        unreadable: list[UnreadableFileError] = []
        for name in sorted(chain.sizes, reverse=True):
            try:
                return (yield from self._open(chain, name))
            except UnreadableFileError as error:
                unreadable.append(error)
                if len(unreadable) == UNREADABLE_FILES_MAX:
                    break
            except DamagedFileError:
                continue
        if unreadable:
            raise unreadable[0]
        return None

    def _open(self, chain: Chain, name: FileName) -> BackupSteps[BackupFile]:
        return wait(self._runtime.call(partial(_open, self._repository, name, chain.sizes[name], self._keys)))


def _open(repository: Repository, name: FileName, size: int, keys: Sequence[BackupKey]) -> BackupFile:
    # An unencrypted chain is opened even if there is a key. It is then only compared, and never continued.
    is_encrypted = not keys or read_header(repository, name, size).key_id is not None
    return BackupFile(repository, name, keys if is_encrypted else (), size)


def check_time(cut: LogCut, backup_time_us: int) -> None:
    """Raise `RolledBackError` unless a cut is later than a time in the backup. A cluster's clock never goes back."""
    if cut.time_us <= backup_time_us:
        raise RolledBackError(f"its time is {shown_time(cut.time_us)}, and the backup's {shown_time(backup_time_us)}")


def check_logs(source: Source, cut: LogCut, ends: Sequence[LogEnd], file: FileName | None = None) -> BackupSteps[None]:
    """Raise `RolledBackError` unless each log reaches the backup's last entry, and has the same entry there."""
    if len(ends) != len(cut.indexes):
        raise RolledBackError(f"it has {len(cut.indexes) - 1} partitions, and the backup {len(ends) - 1}")
    for partition, (end, index) in enumerate(zip(ends, cut.indexes, strict=True)):
        if index < end.index:
            raise RolledBackError(f"partition {partition} ends at entry {index}, and its backup at {end.index}", file)
    used = [(partition, end) for partition, end in enumerate(ends) if end.index]
    for start in range(0, len(used), READS_IN_FLIGHT):
        batch = used[start : start + READS_IN_FLIGHT]
        reads = [source.read_log(partition, end.index, end.index) for partition, end in batch]
        for (partition, end), read in zip(batch, reads, strict=True):
            entry = _first_entry(partition, (yield from wait(read)).data)
            if not (yield from _is_same_history(source, partition, entry, end)):
                raise RolledBackError(f"entry {end.index} of partition {partition} differs from the backup's", file)


def _is_same_history(source: Source, partition: int, entry: Entry, end: LogEnd) -> BackupSteps[bool]:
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
