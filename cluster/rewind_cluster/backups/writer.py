"""The writer of a chain: it collects entries in memory and turns them into files, which the caller stores.

A *chain* is a full backup with its increments. `rewind_cluster.backups.layout` defines the parts of a file.
"""

from itertools import accumulate
from typing import NamedTuple

import msgspec
from msgspec.structs import replace
from zstandard import ZstdCompressor

from rewind_cluster.backups.chains import checksum_of_sizes
from rewind_cluster.backups.entries import count_deletions, split_entries
from rewind_cluster.backups.keys import BackupKey
from rewind_cluster.backups.layout import (
    BLOCK_BYTES_MAX,
    FILE_BYTES_MAX,
    SALT_BYTES,
    TAG_BYTES,
    Block,
    Header,
    LogEnd,
    Table,
)
from rewind_cluster.backups.names import ID_BYTES, NO_PARENT, FileName, RandomBytes
from rewind_cluster.backups.reader import BackupFile
from rewind_cluster.backups.sealing import Seal
from rewind_cluster.bootstrap import BootstrapRecord
from rewind_cluster.clock import microseconds
from rewind_cluster.errors import TooLargeError
from rewind_cluster.records import count_events

COMPRESSION_LEVEL = 1  # Level 3 saves 3 % more, at two thirds of the speed.
FULL_BYTES = 32 * 1024 * 1024  # With one more block of the largest size and the table, a file stays under its limit.
FULL_BLOCKS = 2048  # This keeps the table under 100 KiB.


class NewFile(NamedTuple):
    """A finished file, to be written to `name.path`."""

    name: FileName
    header: Header
    data: bytes


class ChainWriter:
    """The writer of one chain's next files. After a failed write to the repository, it must not be used again.

    `ends` has the end of each log, by partition. `ends`, `events` and `entry_bytes` cover the whole chain, and
    include entries that are in no file yet. `last` is the newest finished file. Data that was deleted before
    `gone_before_us` had left all nodes' files when the chain began.
    """

    def __init__(
        self, cluster_id: str, chain: str, partitions: int, key: BackupKey | None, random_bytes: RandomBytes
    ) -> None:
        self.cluster_id = cluster_id
        self.chain = chain
        self.key = key
        self.ends = [LogEnd()] * (partitions + 1)
        self.events = 0
        self.entry_bytes = 0
        self.gone_before_us = 0
        self.sizes_checksum: int | None = 0  # It covers the files up to `last`, and is None if they are unknown.
        self.last: FileName | None = None
        self._random_bytes = random_bytes
        self._compressor = ZstdCompressor(level=COMPRESSION_LEVEL)
        self._blocks: list[tuple[Block, bytes]] = []  # Each row has its compressed entries, and no offset yet.
        self._blocks_bytes = 0

    @classmethod
    def after(cls, file: BackupFile, random_bytes: RandomBytes, sizes_checksum: int | None = None) -> ChainWriter:
        """Return a writer that continues a chain after this file, with the same key."""
        writer = cls(file.name.cluster_id, file.name.chain, file.header.partitions, file.key, random_bytes)
        writer.ends = list(file.table.ends)
        writer.events, writer.entry_bytes = file.header.events, file.header.entry_bytes
        writer.gone_before_us = file.header.gone_before_us
        writer.last, writer.sizes_checksum = file.name, sizes_checksum
        return writer

    @property
    def is_full(self) -> bool:
        """Whether `finish` must be called before the next `add`."""
        return self._blocks_bytes >= FULL_BYTES or len(self._blocks) >= FULL_BLOCKS

    @property
    def is_empty(self) -> bool:
        """Whether every added entry is in a finished file."""
        return not self._blocks

    def add(self, partition: int, data: bytes) -> None:
        """Add about 1 MiB of concatenated entries as one block. The first may be a gap that covers the log's end.

        Raises `DamagedError`, and adds nothing, if they are corrupt or do not continue the partition's log.
        """
        assert not self.is_full
        if len(data) > BLOCK_BYTES_MAX:
            raise TooLargeError(f"a block of {len(data)} bytes is over the limit of {BLOCK_BYTES_MAX}")
        if not (entries := split_entries(data)):
            return
        end = self.ends[partition]
        if entries[0].first_index <= end.index < entries[0].index:
            # Compaction has merged entries that the chain has with newer ones, into one gap. Keep only its new part.
            entries = end.continuation(entries)
            data = b"".join(entry.data for entry in entries)
        self.ends[partition] = end.after(entries)
        compressed = self._compressor.compress(data)
        first, stored_bytes = entries[0], len(compressed) + TAG_BYTES
        indexes = first.first_index, entries[-1].index
        deletions = count_deletions(entries)
        block = Block(
            partition, *indexes, first.timestamp, len(data), offset=0, stored_bytes=stored_bytes, deletions=deletions
        )
        self._blocks.append((block, compressed))
        self._blocks_bytes += stored_bytes
        self.events += sum(map(count_events, entries))
        self.entry_bytes += len(data)

    def finish(self, until_us: int | None, bootstrap_record: bytes) -> NewFile:
        """Return a file with the entries added since the last one.

        `until_us` makes it a recovery point, and must be later than the chain's previous one. `bootstrap_record` is
        the cluster's, packed.
        """
        name = self._next_name(until_us)
        ancestors = BootstrapRecord.unpack(bootstrap_record).ancestors
        blocks, parts = self._take_blocks()
        table = msgspec.msgpack.encode(Table(blocks, tuple(self.ends), bootstrap_record))
        header = Header(
            path=name.path,
            salt=self._random_bytes(SALT_BYTES),
            key_id=self.key.id if self.key else None,
            table_bytes=len(table) + TAG_BYTES,
            blocks_bytes=self._blocks_bytes,
            partitions=len(self.ends) - 1,
            ancestors=tuple(ancestor.cluster_id for ancestor in ancestors),
            until_us=until_us,
            events=self.events,
            entry_bytes=self.entry_bytes,
            since_us=microseconds(max(end.since for end in self.ends)),
            gone_before_us=self.gone_before_us,
            sizes_checksum=self.sizes_checksum,
        )
        packed_header = header.pack()
        seal, offset = Seal(packed_header, header.salt, self.key), len(packed_header)
        parts.insert(0, table)
        for place, part in enumerate(parts):  # Sealing in place keeps the blocks in memory only once.
            parts[place] = seal.close(offset, part)
            offset += len(parts[place])
        assert offset <= FILE_BYTES_MAX
        if self.sizes_checksum is not None:
            self.sizes_checksum = checksum_of_sizes([offset], self.sizes_checksum)
        self.last, self._blocks_bytes = name, 0
        return NewFile(name, header, b"".join([packed_header, *parts]))

    def _take_blocks(self) -> tuple[tuple[Block, ...], list[bytes]]:
        """Return the table's rows and the blocks, sorted by partition, so that a partition needs few range requests."""
        pairs, self._blocks = sorted(self._blocks, key=lambda pair: pair[0].partition), []
        offsets = accumulate((block.stored_bytes for block, _ in pairs), initial=0)
        rows = tuple(replace(block, offset=offset) for (block, _), offset in zip(pairs, offsets, strict=False))
        return rows, [compressed for _, compressed in pairs]

    def _next_name(self, until_us: int | None) -> FileName:
        time_us, number, parent = (
            (self.last.time_us, self.last.number, self.last.id) if self.last else (0, 0, NO_PARENT)
        )
        assert until_us is None or until_us > time_us
        file_id = self._random_bytes(ID_BYTES).hex()
        return FileName(self.cluster_id, self.chain, until_us or time_us, number + 1, file_id, parent)
