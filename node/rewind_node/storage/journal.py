"""The journal: a write-ahead log next to LMDB's file, so that LMDB itself has to commit only occasionally.

Each commit appends one record and syncs it. LMDB stores the *generation* of the journal that continues its data. When
the journal is full, LMDB commits with the next generation, and writing restarts at the beginning of the file. Leftovers
of older generations are ignored. The file is preallocated and fully written, so that a commit never needs space and its
sync writes no metadata. Each process rewrites it, at a time when LMDB has all data and names no generation. The first
generation is random, so that no client can craft an event that looks like a record, and so that the journal of another
database is detected.

    head     mark 1, generation 8, number 4, length of the payload 4, its CRC-32 4, the CRC-32 of these (mark as 0) 4
    then     for each sector of the record the byte whose place its mark has taken; the payload; zeros

A record starts at a sector boundary, and each of its sectors starts with a tag (*mark*) unique to its generation. The
tags show why a record fails its checksum. A power cut leaves unwritten sectors with older tags: that commit was never
acknowledged, and the record is dropped. If every sector was written, the disk has corrupted the record, and the journal
is refused. It is also refused if a later record follows a missing one.
"""

import errno
import os
from pathlib import Path
from struct import Struct
from typing import NamedTuple
from zlib import crc32

from rewind_node.storage.errors import FULL_CODES, RESTORE, StorageFailedError, StorageFullError

JOURNAL_FILE = "journal"
# A full journal forces an LMDB commit, which stalls the node for milliseconds; a larger one would stall it noticeably.
# Also, the disk reserve does not see the space that LMDB is yet to take; this is an eighth of the smallest reserve.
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
# By generation, cyclically: the sector tags of a record's first sector and of its other sectors.
MARKS = tuple((1 + 2 * number, 2 + 2 * number) for number in range(MARKED_GENERATIONS))
RANDOM_BYTES = 7  # random bytes of a generation's 8, so that incrementing it never overflows


class JournalState(NamedTuple):
    """The journal's state as stored in LMDB: the generation that continues LMDB's data, and the file's size.

    A size of 0 means that no journal continues it; `generation` is then the last one that LMDB has applied.
    """

    generation: int
    size_bytes: int


NO_JOURNAL = JournalState(0, 0)


class Journal:
    """The journal of an open engine. Any disk failure raises `StorageFailedError` and leaves it unusable."""

    def __init__(self, directory: Path, state: JournalState) -> None:
        """Read the journal that the last process left. It is read-only until `create`."""
        self._path = directory / JOURNAL_FILE
        self._set_state(state)
        self._descriptor = -1
        self._size_bytes = 0
        self._generation = 0  # the last that was begun
        self._generations_left = 0  # until the file must be cleared
        self._end = 0
        self.records = len(read_journal(directory, state))

    def _set_state(self, state: JournalState) -> None:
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
        """The state that LMDB's next commit must store: the next generation, or that no journal follows."""
        if self._descriptor < 0 or not self._generations_left:
            return JournalState(self._state.generation, 0)
        return JournalState(self._generation + 1, self._size_bytes)

    def begin(self) -> None:
        """Start over, after LMDB has committed `next_state`."""
        self._set_state(self.next_state)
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
        """Return the payloads of all records; raise `StorageFailedError` if any has been lost."""
        if not self.records:
            return []
        payloads = read_journal(self._path.parent, self._state)
        if len(payloads) != self.records:
            raise StorageFailedError(f"{self._path} has {len(payloads)} of {self.records} commits left; check the disk")
        return payloads

    def close(self) -> None:
        """Close the file. `read` still works."""
        if self._descriptor >= 0:
            os.close(self._descriptor)
            self._descriptor = -1

    def _clear(self) -> None:
        """Zero the file, which LMDB does not refer to at this point, and pick a random starting generation."""
        try:
            for place in range(0, self._size_bytes, PAGE_BYTES):  # written as one, it is synced as one: slowly
                self._write_at(place, bytes(min(PAGE_BYTES, self._size_bytes - place)))
            os.fsync(self._descriptor)
        except OSError as error:
            raise self._failure(error) from error
        self._generation = int.from_bytes(os.urandom(RANDOM_BYTES))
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
        if _has_unapplied_record(data, 0, state.generation + 1):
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
    """Return the payload of the expected record if its checksums are valid, regardless of its sector tags."""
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
    return _has_unapplied_record(data, place, generation)


def _has_unapplied_record(data: bytes, place: int, generation: int) -> bool:
    """Return whether a record at or after `place` is of any generation but those just before this one.

    LMDB has applied those since the file was cleared.
    """
    for begin in range(place, len(data), SECTOR_BYTES):
        head = _head_at(data, begin)
        if head is None or data[begin] != MARKS[head[0] % MARKED_GENERATIONS][0]:
            continue
        if not generation - MARKED_GENERATIONS <= head[0] < generation:
            return True
    return False


def sync_directory(path: Path) -> None:
    """Fsync a directory. Otherwise a new file can be lost with its name, even if the file was synced."""
    try:
        descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
        try:
            os.fsync(descriptor)
        finally:
            os.close(descriptor)
    except OSError as error:
        raise StorageFailedError(f"the directory {path} cannot be synced: {error.strerror}; check the disk") from error
