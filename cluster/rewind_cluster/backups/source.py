"""The source of a restore: it reads, from a backup's files, the entries that the restored logs still lack.

A backup file consists of *blocks*, each with consecutive entries of one partition, and a *table* that lists them. Each
incremental file names its parent. A source is one such file and its ancestors, back to the start of the full backup.
"""

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import Executor, Future
from typing import Any, NamedTuple

from rewind_cluster.backups.chains import Chain
from rewind_cluster.backups.errors import DamagedFileError
from rewind_cluster.backups.keys import BackupKey
from rewind_cluster.backups.layout import Block, LogEnd
from rewind_cluster.backups.names import FileName
from rewind_cluster.backups.reader import BackupFile, adjacent_blocks
from rewind_cluster.backups.repository import Repository
from rewind_cluster.deletion.records import Deletion, unpack_deletion
from rewind_cluster.entry import Entry
from rewind_cluster.names import CONTROL
from rewind_cluster.records import RecordBatch, RecordKind, iterate_body, unpack_run

FILES_AHEAD = 8  # Files are opened in parallel, because a chain has thousands and S3 takes long for each.
RANGES_AHEAD = 3  # This many ranges of up to 8 MiB are fetched while entries are applied.
SAMPLED_BLOCKS = 64  # Each has about 1 MiB at most, so compressing them takes a second or two.


class Plan(NamedTuple):
    """The files with needed blocks, oldest first, and the uncompressed size of those blocks."""

    files: list[FileName]
    entry_bytes: int
    control_files: list[FileName]  # those with needed blocks of partition 0


class BackedUpDeletion(NamedTuple):
    """A deletion, and whether a node had compacted its log beyond it before the backup copied that."""

    deletion: Deletion
    was_compacted: bool


class Source:
    """The file `point` of a chain of backups, and its ancestors. With an `executor`, its threads read ahead."""

    def __init__(
        self,
        repository: Repository,
        keys: Sequence[BackupKey],
        chain: Chain,
        point: FileName,
        executor: Executor | None,
    ) -> None:
        self._repository = repository
        self._keys = keys
        self._chain = chain
        self._executor = executor
        self.last_file = self._open(point)

    def plan(self, ends: Mapping[int, LogEnd], until: int) -> Plan:
        """Return the files that continue logs with these ends up to the timestamp `until`.

        It reads only tables, from the newest back to the first that is needed. So a wrong key or a truncated file is
        found before any entry is stored. Of several damaged files it reports the oldest.
        """
        files, control_files, entry_bytes = [], [], 0
        damage = None
        for file in self._files_backwards():
            if isinstance(file, DamagedFileError):
                damage = file
                continue
            if blocks := _needed_blocks(file, ends, until):
                files.append(file.name)
                entry_bytes += sum(block.entry_bytes for block in blocks)
            if any(block.partition == CONTROL for block in blocks):
                control_files.append(file.name)
            if _continues(file, ends):
                break
        if damage:
            raise damage
        return Plan(files[::-1], entry_bytes, control_files[::-1])

    def read(self, plan: Plan, ends: Mapping[int, LogEnd], until: int) -> Iterator[tuple[FileName, Block, list[Entry]]]:
        """Yield the blocks of a plan, with their entries."""
        files = self._map(self._open_again, plan.files, FILES_AHEAD)
        ranges = ((file, blocks) for file in files for blocks in adjacent_blocks(_needed_blocks(file, ends, until)))
        for file, blocks, data in self._map(lambda pair: (*pair, pair[0].fetch(pair[1])), ranges, RANGES_AHEAD):
            for block, entries in file.decode(blocks, data):
                yield file.name, block, entries

    def control_entries(self, plan: Plan, end: LogEnd, until: int) -> Iterator[Entry]:
        """Yield a plan's entries of partition 0 after `end`, without opening the files that have none."""
        for _, _, entries in self.read(plan._replace(files=plan.control_files), {CONTROL: end}, until):
            yield from (entry for entry in entries if entry.index > end.index and entry.timestamp <= until)

    def sample(self, plan: Plan, ends: Mapping[int, LogEnd], until: int) -> Iterator[tuple[list[Entry], int]]:
        """Yield the entries of the blocks at evenly spaced bytes of a plan, each with the number of those bytes."""
        spacing = max(1, plan.entry_bytes // SAMPLED_BLOCKS)
        passed_bytes = spacing // 2
        for file in self._map(self._open_again, plan.files, FILES_AHEAD):
            for block in _needed_blocks(file, ends, until):
                weight, passed_bytes = divmod(passed_bytes + block.entry_bytes, spacing)
                if weight:
                    yield from ((entries, weight) for _, entries in file.read_blocks([block]))

    def deletions(self, after: int) -> Iterator[tuple[Entry, BackedUpDeletion]]:
        """Yield the deletions and erasures in streams that are stamped after a timestamp, each with its entry."""
        for end, entry, payload in self._later_records(after, RecordKind.DELETION, lambda block: block.deletions > 0):
            yield entry, BackedUpDeletion(unpack_deletion(payload), was_compacted=end.horizon > entry.index)

    def appends(self, after: int) -> Iterator[tuple[Entry, RecordBatch]]:
        """Yield the appends that are stamped after a timestamp, each with its entry. This reads the whole later log."""
        for _, entry, payload in self._later_records(after, RecordKind.RUN, lambda block: block.partition != CONTROL):
            yield entry, unpack_run(payload)

    def _later_records(
        self, after: int, kind: RecordKind, may_have_any: Callable[[Block], bool]
    ) -> Iterator[tuple[LogEnd, Entry, Sequence[Any]]]:
        """Yield the payloads of one kind in the entries with events after a timestamp, newest file first.

        Each comes with the end of its log in its file.
        """
        for file in self._files_backwards():
            if isinstance(file, DamagedFileError):
                raise file
            if all(end.timestamp <= after for end in file.table.ends):
                break
            for block, entries in file.read_blocks(filter(may_have_any, file.table.blocks)):
                yield from (
                    (file.table.ends[block.partition], entry, record.payload)
                    for entry in entries
                    if entry.timestamp > after and entry.event_count
                    for record in iterate_body(entry.body)
                    if record.kind == kind
                )

    def _files_backwards(self) -> Iterator[BackupFile | DamagedFileError]:
        def open_or_error(name: FileName) -> BackupFile | DamagedFileError:
            try:
                return self._open(name)
            except DamagedFileError as error:
                return error

        def ancestors(name: FileName) -> Iterator[FileName]:
            while parent := self._chain.parent(name):
                yield (name := parent)

        yield self.last_file
        yield from self._map(open_or_error, ancestors(self.last_file.name), FILES_AHEAD)

    def _open(self, name: FileName) -> BackupFile:
        return BackupFile(self._repository, name, self._keys, self._chain.sizes[name])

    def _open_again(self, name: FileName) -> BackupFile:
        return self.last_file if name == self.last_file.name else self._open(name)

    def _map[A, B](self, function: Callable[[A], B], items: Iterable[A], ahead_max: int) -> Iterator[B]:
        """Yield the results in order. The read-ahead starts small, because a standby often needs only a few."""
        if self._executor is None:
            yield from map(function, items)
            return
        pending: deque[Future[B]] = deque()
        for number, item in enumerate(items):
            pending.append(self._executor.submit(function, item))
            if len(pending) > min(number // 2, ahead_max):
                yield pending.popleft().result()
        while pending:
            yield pending.popleft().result()


def _needed_blocks(file: BackupFile, ends: Mapping[int, LogEnd], until: int) -> list[Block]:
    return [
        block
        for block in file.table.blocks
        if block.partition in ends and block.last_index > ends[block.partition].index and block.first_timestamp <= until
    ]


def _continues(file: BackupFile, ends: Mapping[int, LogEnd]) -> bool:
    """Return whether logs with these ends have all the entries of a file's ancestors."""
    # Each log's last index before the file: before its first block there, or else its unchanged end.
    before = {partition: end.index for partition, end in enumerate(file.table.ends)}
    before |= {block.partition: block.first_index - 1 for block in reversed(file.table.blocks)}
    return all(before.get(partition, 0) <= end.index for partition, end in ends.items())
