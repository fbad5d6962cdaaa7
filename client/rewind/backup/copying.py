"""Copying: reading the logs up to a cut, and writing them as the next files of one chain.

A *cut* is a time up to which all logs are final, and a *chain* is a full backup with its increments.
Memory is bounded by the reads in flight, the file that is being filled, and the file that is being written.
Methods that return `BackupSteps` are generators, which yield the futures that they wait for (`rewind.backup.runtime`).
"""

from collections import deque
from functools import partial
from typing import TYPE_CHECKING

from rewind.backup.runtime import BackupSteps, OnProgress, Progress, Runtime, wait
from rewind.backup.source import READS_IN_FLIGHT, LogChunk, LogCut, Source
from rewind_cluster.backups.errors import BackupError
from rewind_cluster.backups.repository import Repository, StoredFile
from rewind_cluster.backups.writer import ChainWriter
from rewind_cluster.errors import DamagedError
from rewind_cluster.names import CONTROL

if TYPE_CHECKING:
    from concurrent.futures import Future


class Copier:
    """The copier into one chain. After an error it must not be used again.

    `written` has the files that it has added.
    """

    def __init__(self, runtime: Runtime, source: Source, repository: Repository, writer: ChainWriter) -> None:
        self.writer = writer
        self.written: list[StoredFile] = []
        self.stored_bytes = 0
        self._runtime = runtime
        self._source = source
        self._repository = repository
        self._events_before, self._bytes_before = writer.events, writer.entry_bytes
        self._bootstrap_record: bytes | None = None
        self._write: Future[None] | None = None

    @property
    def events(self) -> int:
        """The number of events that it has copied."""
        return self.writer.events - self._events_before

    @property
    def entry_bytes(self) -> int:
        """The size of the entries that it has copied."""
        return self.writer.entry_bytes - self._bytes_before

    def copy(self, cut: LogCut, on_progress: OnProgress) -> BackupSteps[LogCut]:
        """Copy the logs up to a cut, and return it. The last entries stay in memory until `write_recovery_point`.

        Compacted entries can be restored only together with a later snapshot entry, whose index is the log's `horizon`.
        If a log was compacted during the copy, that snapshot may lie beyond the cut. A later cut is then copied and
        returned.
        """
        while True:
            yield from self._copy_up_to(cut, on_progress)
            if all(end.is_complete_at(cut.timestamp) for end in self.writer.ends):
                return cut
            cut = yield from self._source.cut()
            if any(index < end.horizon for end, index in zip(self.writer.ends, cut.indexes, strict=True)):
                raise BackupError("a log ends before a snapshot that it had: run again, and see `rewind status`")

    def _copy_up_to(self, cut: LogCut, on_progress: OnProgress) -> BackupSteps[None]:
        """Read the missing entries of several partitions at once, with one read in flight for each, and write them."""
        ends = [end.index for end in self.writer.ends]
        waiting = deque(partition for partition, index in enumerate(cut.indexes) if ends[partition] < index)
        reads: deque[tuple[int, Future[LogChunk]]] = deque()
        done, total = 0, sum(cut.indexes[partition] - ends[partition] for partition in waiting)

        def start_read(partition: int) -> None:
            reads.append((partition, self._source.read_log(partition, ends[partition] + 1, cut.indexes[partition])))

        while waiting or reads:
            while waiting and len(reads) < READS_IN_FLIGHT:
                start_read(waiting.popleft())
            partition, future = reads.popleft()
            chunk = yield from wait(future)
            done += min(chunk.last_index, cut.indexes[partition]) - ends[partition]
            ends[partition] = chunk.last_index
            if chunk.last_index < cut.indexes[partition]:
                start_read(partition)  # The node reads the next chunk while this one is compressed.
            if self.writer.is_full:
                yield from self._write_file(None)
            self._add(partition, chunk)
            yield from on_progress(Progress("copying", done, total, self.entry_bytes))

    def write_recovery_point(self, cut: LogCut) -> BackupSteps[None]:
        """Write the file that ends at a cut, after `copy`, and wait until all files are stored."""
        assert all(end.index >= index for end, index in zip(self.writer.ends, cut.indexes, strict=True))
        yield from self._write_file(cut.time_us)
        yield from self._finish_write()

    def abandon(self) -> BackupSteps[None]:
        """Wait for the write in progress after an error, whatever its result."""
        if self._write is not None:
            yield self._write

    def _add(self, partition: int, chunk: LogChunk) -> None:
        try:
            self.writer.add(partition, chunk.data)
            if self.writer.ends[partition].index != chunk.last_index:
                raise DamagedError(f"they do not end at entry {chunk.last_index}")
        except DamagedError as error:
            text = f"a node sent entries of partition {partition} that do not fit the backup ({error})"
            raise BackupError(f"{text}: run again, and see `rewind status`") from None
        if partition == CONTROL:
            self._bootstrap_record = chunk.bootstrap_record

    def _write_file(self, until_us: int | None) -> BackupSteps[None]:
        """Start to write the next file, but only once its parent is stored, so that a crash leaves no hole.

        The *parent* is the chain's previous file. `until_us` is the new file's recovery point, or None if the file is
        written only because it is full.
        """
        # Every file holds the bootstrap record, which arrives only with entries of partition 0.
        if self._bootstrap_record is None:
            self._bootstrap_record = (yield from wait(self._source.read_log(CONTROL, 1, 1))).bootstrap_record
        yield from self._finish_write()
        file = self.writer.finish(until_us, self._bootstrap_record)
        self._write = self._runtime.call(partial(self._repository.write, file.name.path, file.data))
        self.written.append(StoredFile(file.name.path, len(file.data)))
        self.stored_bytes += len(file.data)

    def _finish_write(self) -> BackupSteps[None]:
        if self._write is not None:
            yield from wait(self._write)
            self._write = None
