"""The journal: a file beside LMDB's that takes what a commit changes, so that LMDB itself commits only now and then.

Each commit appends one record and syncs it. LMDB names the *generation* of the journal that goes on from its own data;
when the journal is full, LMDB commits with the next generation, and records are written from the file's start again.
What is left of older generations counts for nothing. The file has its full size from the beginning, every byte of it
written, so that a commit never needs space and its sync has no metadata to write. That is done anew by each process,
while LMDB has everything and names no generation. The first one is drawn: so no client can know what to write into an
event that would be taken for a record, and the journal of other data is told from the right one.

    head     mark 1, generation 8, number 4, length of the payload 4, its CRC-32 4, the CRC-32 of these (mark as 0) 4
    then     for each sector of the record the byte whose place its mark has taken; the payload; zeros

A record begins with a sector, and each of its sectors begins with a *mark* that nothing else in the file has but its
generation. So a record that fails its checksum tells why: a power cut leaves sectors that were not written, with older
marks, and the commit was never answered for; where each sector was written, the disk has damaged what it had. The one
is dropped, the other refused, as is anything missing that a later record follows.
"""

import errno
import os
from pathlib import Path
from struct import Struct
from typing import NamedTuple
from zlib import crc32

from rewind_node.storage.errors import FULL_CODES, RESTORE, StorageFailedError, StorageFullError

JOURNAL_FILE = "journal"
# A full journal is LMDB's commit of all that it holds, which stops the node for some milliseconds: more would be felt.
# Space on disk that LMDB is yet to take is not seen by the disk reserve either; this is an eighth of the smallest.
JOURNAL_BYTES = 1 << 20
FILE_MODE = 0o600  # events are nobody else's to read

PAGE_BYTES = 4096
SECTOR_BYTES = 512  # what any disk writes whole or not at all
HEAD = Struct(">xQIII")
CHECKSUM = Struct(">I")
HEAD_BYTES = HEAD.size + CHECKSUM.size
RECORD_SECTORS_MAX = SECTOR_BYTES - HEAD_BYTES  # the bytes that marks replace must stand before the second mark
PAYLOAD_BYTES_MAX = RECORD_SECTORS_MAX * (SECTOR_BYTES - 1) - HEAD_BYTES  # LMDB commits what is larger
MARKED_GENERATIONS = 127  # with two marks each; 0 is a sector that was never written. Then the file is cleared
# By generation, counted from anew each time: the marks of a record's first sector and of its others.
MARKS = tuple((1 + 2 * number, 2 + 2 * number) for number in range(MARKED_GENERATIONS))
DRAWN_BYTES = 7  # of a generation's 8, so that counting on from it never overflows


class JournalState(NamedTuple):
    """What LMDB says of the journal: which generation goes on from its data, and the file's size.

    Where the size is 0, none goes on, and this is the last generation that LMDB has taken in.
    """

    generation: int
    size_bytes: int


NO_JOURNAL = JournalState(0, 0)


class Journal:
    """The journal of an open engine. Every failure of the disk is a `StorageFailedError`, after which it is over."""

    def __init__(self, directory: Path, state: JournalState) -> None:
        """Look at what the last process has left; before `create` it can only be read."""
        self._path = directory / JOURNAL_FILE
        self._go_on_from(state)
        self._descriptor = -1
        self._size_bytes = 0
        self._generation = 0  # the last that was begun
        self._generations_left = 0  # until the file must be cleared
        self._end = 0
        self.records = len(read_journal(directory, state))

    def _go_on_from(self, state: JournalState) -> None:
        self._state = state  # as LMDB has it
        self.in_use = state.size_bytes > 0  # LMDB names a generation that goes on from its data

    def create(self, size_bytes: int) -> None:
        """Open the file for writing, now that LMDB has all that was in it."""
        assert not self.in_use
        self._size_bytes = size_bytes
        try:
            self._descriptor = os.open(self._path, os.O_RDWR | os.O_CREAT, FILE_MODE)
            os.ftruncate(self._descriptor, size_bytes)
        except OSError as error:
            raise self._failure(error) from error
        self._clear()
        sync_directory(self._path.parent)

    @property
    def next_state(self) -> JournalState:
        """What LMDB's next commit has to say: the next generation, or that none goes on from it."""
        if self._descriptor < 0 or not self._generations_left:
            return JournalState(self._state.generation, 0)
        return JournalState(self._generation + 1, self._size_bytes)

    def begin(self) -> None:
        """Begin anew, after a commit of LMDB's that has said `next_state`."""
        self._go_on_from(self.next_state)
        self.records = self._end = 0
        if self.in_use:
            self._generation = self._state.generation
            self._generations_left -= 1
        elif self._descriptor >= 0:
            self._clear()

    def write(self, payload: bytes) -> bool:
        """Make a record durable, or return False where there is no room for it."""
        if not self.in_use or len(payload) > PAYLOAD_BYTES_MAX:
            return False
        record = pack_record(self._generation, self.records, payload)
        if self._end + len(record) > self._size_bytes:
            return False
        try:
            self._write_at(self._end, record)
            os.fdatasync(self._descriptor)
        except OSError as error:
            raise self._failure(error) from error
        self._end += len(record)
        self.records += 1
        return True

    def read(self) -> list[bytes]:
        """Return the payloads of all records, which are there still."""
        if not self.records:
            return []
        payloads = read_journal(self._path.parent, self._state)
        if len(payloads) != self.records:
            raise StorageFailedError(f"{self._path} has {len(payloads)} of {self.records} commits left; check the disk")
        return payloads

    def close(self) -> None:
        """Let go of the file. It can still be read."""
        if self._descriptor >= 0:
            os.close(self._descriptor)
            self._descriptor = -1

    def _clear(self) -> None:
        """Write all of the file, which LMDB does not name, and draw the generation to count on from."""
        try:
            for place in range(0, self._size_bytes, PAGE_BYTES):  # written as one, it is synced as one: slowly
                self._write_at(place, bytes(min(PAGE_BYTES, self._size_bytes - place)))
            os.fsync(self._descriptor)
        except OSError as error:
            raise self._failure(error) from error
        self._generation = int.from_bytes(os.urandom(DRAWN_BYTES))
        self._generations_left = MARKED_GENERATIONS

    def _write_at(self, place: int, data: bytes | bytearray) -> None:
        if os.pwrite(self._descriptor, data, place) != len(data):
            raise OSError(errno.ENOSPC, "a write was cut short")

    def _failure(self, error: OSError) -> StorageFailedError:
        if error.errno in FULL_CODES:
            return StorageFullError(
                f"the disk of {self._path} is full: {error.strerror}; free some space and start again"
            )
        return StorageFailedError(
            f"storage in {self._path} failed: {error.strerror}; check the disk and the permissions, then start again"
        )


def read_journal(directory: Path, state: JournalState) -> list[bytes]:
    """Return the payloads of all records of the generation that LMDB names, or raise `StorageFailedError` on damage."""
    path = directory / JOURNAL_FILE
    if not state.size_bytes and not path.exists():
        return []
    try:
        with path.open("rb") as file:
            found_bytes = os.fstat(file.fileno()).st_size
            data = file.read(state.size_bytes or JOURNAL_BYTES)
    except OSError as error:
        raise StorageFailedError(
            f"{path}, which has the latest commits, cannot be read: {error.strerror}; {RESTORE}"
        ) from error
    if not state.size_bytes:
        if _goes_on(data, 0, state.generation + 1):
            raise StorageFailedError(f"{path} goes on from other data than there is beside it; {RESTORE}")
        return []
    if found_bytes != state.size_bytes:
        raise StorageFailedError(f"{path} has {found_bytes} bytes and not {state.size_bytes}; {RESTORE}")
    payloads: list[bytes] = []
    place = 0
    while (payload := _payload_at(data, place, state.generation, len(payloads))) is not None:
        payloads.append(payload)
        place += _sectors_of(len(payload)) * SECTOR_BYTES
    if _is_damaged(data, place, state.generation, len(payloads)):
        raise StorageFailedError(f"{path} is damaged: commit {len(payloads) + 1} in it is lost; {RESTORE}")
    return payloads


def pack_record(generation: int, number: int, payload: bytes) -> bytearray:
    """Return a record as it is written."""
    sectors = _sectors_of(len(payload))
    first_mark, mark = MARKS[generation % MARKED_GENERATIONS]
    head = HEAD.pack(generation, number, len(payload), crc32(payload))
    start = HEAD_BYTES + sectors
    padding = bytes(sectors * SECTOR_BYTES - start - len(payload))
    record = bytearray().join((head, CHECKSUM.pack(crc32(head)), bytes(sectors), payload, padding))
    record[HEAD_BYTES:start] = record[::SECTOR_BYTES]
    record[::SECTOR_BYTES] = bytes((mark,)) * sectors
    record[0] = first_mark
    return record


def _sectors_of(payload_bytes: int) -> int:
    return -(-(HEAD_BYTES + payload_bytes) // (SECTOR_BYTES - 1))


def _head_at(data: bytes, place: int) -> tuple[int, int, int, int] | None:
    """Return generation, number, length and checksum as a sound head has them."""
    head = b"\x00" + data[place + 1 : place + HEAD.size]
    if data[place + HEAD.size : place + HEAD_BYTES] != CHECKSUM.pack(crc32(head)):
        return None
    return HEAD.unpack(head)


def _payload_at(data: bytes, place: int, generation: int, number: int) -> bytes | None:
    """Return the payload of a record that is sound and the one expected; what its marks are does not matter then."""
    head = _head_at(data, place)
    if head is None or head[:2] != (generation, number):
        return None
    length, checksum = head[2:]
    sectors = _sectors_of(length)
    record = bytearray(data[place : place + sectors * SECTOR_BYTES])
    record[::SECTOR_BYTES] = record[HEAD_BYTES : HEAD_BYTES + sectors]
    payload = bytes(record[HEAD_BYTES + sectors :][:length])
    return payload if crc32(payload) == checksum else None


def _is_damaged(data: bytes, place: int, generation: int, number: int) -> bool:
    """Return whether a record that cannot be read was once written whole: all its sectors were, or later ones are."""
    if place >= len(data):
        return False
    first_mark, mark = MARKS[generation % MARKED_GENERATIONS]
    head = _head_at(data, place)
    if head is not None and head[:2] == (generation, number):
        others = data[place : place + _sectors_of(head[2]) * SECTOR_BYTES : SECTOR_BYTES][1:]
        if others == bytes((mark,)) * len(others):
            return True
        place += SECTOR_BYTES
    elif data[place] == first_mark:
        return True
    return _goes_on(data, place, generation)


def _goes_on(data: bytes, place: int, generation: int) -> bool:
    """Return whether a record begins at or behind a place that is not of the generations just before this one.

    Those are what LMDB has taken in since the file was cleared.
    """
    for begin in range(place, len(data), SECTOR_BYTES):
        head = _head_at(data, begin)
        if head is None or data[begin] != MARKS[head[0] % MARKED_GENERATIONS][0]:
            continue
        if not generation - MARKED_GENERATIONS <= head[0] < generation:
            return True
    return False


def sync_directory(path: Path) -> None:
    """Make the names in a directory durable: a new file that is synced is lost with its name otherwise."""
    try:
        descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
        try:
            os.fsync(descriptor)
        finally:
            os.close(descriptor)
    except OSError as error:
        raise StorageFailedError(f"the directory {path} cannot be synced: {error.strerror}; check the disk") from error
