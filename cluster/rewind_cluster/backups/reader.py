"""The reader of backup files. It fetches only the byte ranges that it needs, and verifies all that it returns.

A file consists of a header, a table of contents, and *blocks* of compressed log entries. It continues its *parent*, the
previous file of its *chain* (a full backup with its increments).
"""

from collections.abc import Iterable, Iterator, Sequence

from zstandard import ZstdDecompressor, ZstdError, frame_content_size

from rewind_cluster.backups.chains import Chain
from rewind_cluster.backups.entries import split_entries
from rewind_cluster.backups.errors import DamagedFileError, NewerFormatError, RenamedFileError, WrongKeyError
from rewind_cluster.backups.keys import BackupKey
from rewind_cluster.backups.layout import HEADER_BYTES_MAX, Block, Header, LogEnd, Table, unpack, unpack_header
from rewind_cluster.backups.names import FileName
from rewind_cluster.backups.repository import Repository
from rewind_cluster.backups.sealing import Seal
from rewind_cluster.entry import Entry
from rewind_cluster.errors import DamagedError

FIRST_READ_BYTES = 256 * 1024  # This covers the header and table of any usual file, and all of a small increment.
RANGE_BYTES_MAX = 8 * 1024 * 1024  # Adjacent blocks share a request up to this size, to hide the latency of S3.


def read_header(repository: Repository, name: FileName, size: int | None = None) -> Header:
    """Return a file's header, which needs no key. `size`, from a listing, is compared with the header's."""
    return _checked_header(name.path, repository.read(name.path, 0, HEADER_BYTES_MAX), size)[0]


def renamed_files(repository: Repository, chain: Chain) -> list[RenamedFileError]:
    """Return an error for each renamed file that may be a chain's last.

    A listing reveals any other renamed file, because the next file names it as its parent. The last has no next file,
    so the headers of the candidates are read, which hold the paths that they were written to.
    """
    paths = [file.path for file in chain.others if file.size] + ([chain.head.path] if chain.head else [])
    found = []
    for path in paths:
        try:
            header, _ = unpack_header(path, repository.read(path, 0, HEADER_BYTES_MAX))
        except DamagedFileError, NewerFormatError:
            continue
        if header.path != path and FileName.parse(header.path) not in chain.sizes:  # A spare copy does no harm.
            found.append(RenamedFileError(path, header.path))
    return found


class BackupFile:
    """An open file, with its `header` and `table`. `key` is the one of `keys` that it needs, if any.

    Opening and reading raise `DamagedFileError`, `WrongKeyError`, `NewerFormatError` or `RepositoryError`.
    """

    def __init__(
        self, repository: Repository, name: FileName, keys: Sequence[BackupKey], size: int | None = None
    ) -> None:
        self.name = name
        self._repository = repository
        self._start = repository.read(name.path, 0, FIRST_READ_BYTES)  # Reads within these bytes need no request.
        self.header, packed_header = _checked_header(name.path, self._start, size)
        self.key = _matching_key(self.header, keys)
        self._seal = Seal(packed_header, self.header.salt, self.key)
        self._blocks_start = len(packed_header) + self.header.table_bytes
        stored_table = self._read(len(packed_header), self._blocks_start)
        self.table = unpack(name.path, "table", self._open("its table", len(packed_header), stored_table), Table)
        self._check_table()

    def read_blocks(self, blocks: Iterable[Block]) -> Iterator[tuple[Block, list[Entry]]]:
        """Yield the entries of some of the table's blocks. Within a block, they are known to be consecutive."""
        for adjacent in adjacent_blocks(blocks):
            yield from self.decode(adjacent, self.fetch(adjacent))

    def fetch(self, adjacent: Sequence[Block]) -> bytes:
        """Return the stored bytes of one group of `adjacent_blocks`. Several threads may call this."""
        start, end = adjacent[0].offset, adjacent[-1].offset + adjacent[-1].stored_bytes
        return self._read(self._blocks_start + start, self._blocks_start + end)

    def decode(self, adjacent: Sequence[Block], data: bytes) -> Iterator[tuple[Block, list[Entry]]]:
        """Yield the entries of the blocks that `fetch` has returned."""
        for block in adjacent:
            place = block.offset - adjacent[0].offset
            yield block, self._entries(block, data[place : place + block.stored_bytes])

    def verify(self, parent_ends: Sequence[LogEnd] | None) -> tuple[LogEnd, ...]:
        """Read every byte, and check that the file continues its parent's logs. Return their new ends.

        `parent_ends` is None for the first file of a chain.
        """
        ends = [LogEnd()] * len(self.table.ends) if parent_ends is None else list(parent_ends)
        if len(ends) != len(self.table.ends):
            raise self._corrupt("it has another number of partitions than its parent")
        for block, entries in self.read_blocks(self.table.blocks):
            try:
                ends[block.partition] = ends[block.partition].after(entries)
            except DamagedError as error:
                raise self._corrupt(f"in partition {block.partition}, {error}") from None
        if tuple(ends) != self.table.ends:
            raise self._corrupt("its logs do not end where its table says")
        return self.table.ends

    def _check_table(self) -> None:
        """Check that the blocks are contiguous, and that there is a log for each data partition and for partition 0."""
        offset = 0
        for block in self.table.blocks:
            if block.offset != offset or block.partition > self.header.partitions:
                raise self._corrupt("its table has an invalid block")
            offset += block.stored_bytes
        if offset != self.header.blocks_bytes or len(self.table.ends) != self.header.partitions + 1:
            raise self._corrupt("its table contradicts its header")

    def _read(self, start: int, end: int) -> bytes:
        data = self._start[start:end] if end <= len(self._start) else self._repository.read(self.name.path, start, end)
        if len(data) < end - start:
            raise DamagedFileError(self.name.path, f"is truncated before byte {end}")
        return data

    def _open(self, what: str, offset: int, stored: bytes) -> bytes:
        if (part := self._seal.open(offset, stored)) is None:
            raise self._corrupt(f"{what} fails its checksum")
        return part

    def _entries(self, block: Block, stored: bytes) -> list[Entry]:
        offset = self._blocks_start + block.offset
        what = f"the block of partition {block.partition} at byte {offset}"
        compressed = self._open(what, offset, stored)
        try:
            # The decompressor allocates the size that the frame declares, so that is compared first.
            if frame_content_size(compressed) != block.entry_bytes:
                raise DamagedError("its size is not the table's")
            entries = split_entries(ZstdDecompressor().decompress(compressed))
            if not entries or entries[0].timestamp != block.first_timestamp:
                raise DamagedError("its first entry is not the table's")
            if LogEnd(block.first_index - 1, entries[0].previous_digest).after(entries).index != block.last_index:
                raise DamagedError("its last entry is not the table's")
        except (DamagedError, ZstdError) as error:
            raise self._corrupt(f"{what} is invalid ({error})") from None
        return entries

    def _corrupt(self, reason: str) -> DamagedFileError:
        return DamagedFileError(self.name.path, f"is corrupt: {reason}")


def _checked_header(path: str, start: bytes, size: int | None) -> tuple[Header, bytes]:
    header, packed = unpack_header(path, start)
    if header.path != path:
        raise RenamedFileError(path, header.path)
    written = len(packed) + header.table_bytes + header.blocks_bytes
    if size is not None and size != written:
        fault = "truncated" if size < written else "corrupt"
        raise DamagedFileError(path, f"is {fault}: it has {size} bytes, and was written with {written}")
    return header, packed


def _matching_key(header: Header, keys: Sequence[BackupKey]) -> BackupKey | None:
    if header.key_id is None:
        if keys:  # Otherwise anybody who may write to the repository could forge a backup.
            raise WrongKeyError(f"{header.path} is not encrypted, so it is refused with a key: leave out --backup-key")
        return None
    for key in keys:
        if key.id == header.key_id:
            return key
    remedy = f"the key file has only {' and '.join(key.id for key in keys)}" if keys else "give --backup-key"
    raise WrongKeyError(f"{header.path} is encrypted with the secret {header.key_id}: {remedy}")


def adjacent_blocks(blocks: Iterable[Block]) -> Iterator[list[Block]]:
    """Group blocks into those that one range request fetches."""
    group: list[Block] = []
    for block in blocks:
        if group and (
            block.offset != group[-1].offset + group[-1].stored_bytes
            or block.offset + block.stored_bytes - group[0].offset > RANGE_BYTES_MAX
        ):
            yield group
            group = []
        group.append(block)
    if group:
        yield group
