"""The journal's file: what is read back after a power cut, and what is refused as damaged."""

import errno
import os
import random
from itertools import product
from pathlib import Path

import pytest

from rewind_node.storage.base.errors import StorageFailedError, StorageFullError
from rewind_node.storage.engine.journal import (
    HEAD_BYTES,
    MARKED_GENERATIONS,
    NO_JOURNAL,
    PAYLOAD_BYTES_MAX,
    READ_AHEAD_BYTES,
    SECTOR_BYTES,
    Journal,
    JournalState,
    pack_record,
    read_journal,
)

SIZE_BYTES = 8 << 10
GENERATION = 5_000
SMALL = b"first", b"second"
ONE_SECTOR = SECTOR_BYTES - HEAD_BYTES - 1  # the payload that just fits, with the byte that the mark replaces


def packed(*payloads: bytes, generation: int = GENERATION) -> bytes:
    return b"".join(pack_record(generation, number, payload) for number, payload in enumerate(payloads))


def reading(path: Path, data: bytes, generation: int = GENERATION, size_bytes: int = SIZE_BYTES) -> list[bytes]:
    """Return what is read of a file that begins with `data`."""
    (path / "journal").write_bytes(data.ljust(size_bytes, b"\x00"))
    return read_journal(path, JournalState(generation, size_bytes))


def begun(path: Path, size_bytes: int = SIZE_BYTES) -> Journal:
    """Return a journal that LMDB names."""
    journal = Journal(path, NO_JOURNAL)
    journal.create(size_bytes)
    journal.begin()
    return journal


@pytest.mark.parametrize(
    "size", [0, 1, ONE_SECTOR - 1, ONE_SECTOR, ONE_SECTOR + 1, 511, 512, 513, 5000, PAYLOAD_BYTES_MAX]
)
def test_a_record_of_any_size_is_read_back(tmp_path: Path, size: int) -> None:
    payload = random.Random(size).randbytes(size)

    found = reading(tmp_path, packed(b"before", payload, b"after"), size_bytes=1 << 18)

    assert found == [b"before", payload, b"after"]


def test_what_fits_is_written_and_what_does_not_is_left_to_lmdb(tmp_path: Path) -> None:
    journal = begun(tmp_path)
    payloads = [bytes((number,)) * 1000 for number in range(5)]

    taken = [journal.write(payload) for payload in (*payloads, bytes(PAYLOAD_BYTES_MAX + 1), b"small")]

    assert taken == [True] * 5 + [False, True]
    assert journal.read() == [*payloads, b"small"]


def test_each_generation_requests_its_pages_before_it_writes_to_them(tmp_path, monkeypatch):
    requests = []
    monkeypatch.setattr(os, "posix_fadvise", lambda _file, start, size, _: requests.append(range(start, start + size)))
    payload, size_bytes = bytes(5000), 4 * READ_AHEAD_BYTES
    record_bytes = len(packed(payload))
    journal = begun(tmp_path, size_bytes)

    for _ in range(2):
        for end in range(record_bytes, size_bytes, record_bytes):
            assert journal.write(payload)
            assert any(end in each and end + record_bytes in each for each in requests)
        assert len(requests) < journal.records / 4
        requests.clear()
        journal.begin()


def test_a_refused_read_ahead_does_not_fail_the_write(tmp_path, monkeypatch):
    def refuse(*_):
        raise OSError(errno.EPERM, "not permitted")

    monkeypatch.setattr(os, "posix_fadvise", refuse)
    journal = begun(tmp_path)

    assert journal.write(b"kept")
    assert journal.read() == [b"kept"]


def test_a_record_may_end_where_the_file_does(tmp_path: Path) -> None:
    journal = begun(tmp_path)

    taken = [journal.write(bytes(ONE_SECTOR)) for _ in range(SIZE_BYTES // SECTOR_BYTES + 1)]

    assert taken == [True] * (SIZE_BYTES // SECTOR_BYTES) + [False]
    assert len(journal.read()) == SIZE_BYTES // SECTOR_BYTES


@pytest.mark.parametrize("older", [b"", packed(*[b"old" * 200] * 8, generation=GENERATION - 1)])
def test_a_record_without_all_of_its_sectors_was_never_committed(tmp_path: Path, older: bytes) -> None:
    """Whichever sectors a power cut has left."""
    sound, torn = packed(*SMALL), pack_record(GENERATION, 2, b"torn" * 600)
    sectors = len(torn) // SECTOR_BYTES
    under = older.ljust(SIZE_BYTES, b"\x00")[len(sound) :]

    found = {
        written: reading(
            tmp_path,
            sound
            + b"".join(
                (torn if is_written else under)[number * SECTOR_BYTES : (number + 1) * SECTOR_BYTES]
                for number, is_written in enumerate(written)
            )
            + under[len(torn) :],
        )
        for written in product((False, True), repeat=sectors)
    }

    assert found.pop((True,) * sectors) == [*SMALL, b"torn" * 600]
    assert all(payloads == list(SMALL) for payloads in found.values())


@pytest.mark.slow
@pytest.mark.parametrize("payload", [b"the last", bytes(range(256)) * 4])
def test_no_flipped_byte_changes_or_hides_a_commit(tmp_path: Path, payload: bytes) -> None:
    sound = packed(*SMALL, payload)
    assert reading(tmp_path, sound) == [*SMALL, payload]
    refused = 0

    with (tmp_path / "journal").open("r+b", buffering=0) as file:
        for place, byte in enumerate(sound):
            os.pwrite(file.fileno(), bytes((byte ^ 0x5A,)), place)
            try:
                assert read_journal(tmp_path, JournalState(GENERATION, SIZE_BYTES)) == [*SMALL, payload]
            except StorageFailedError:
                refused += 1
            os.pwrite(file.fileno(), bytes((byte,)), place)

    assert refused >= len(b"".join(SMALL) + payload)


def test_a_lost_sector_before_others_is_corruption(tmp_path: Path) -> None:
    records = packed(b"first", b"second", b"third")
    lost = records[:SECTOR_BYTES] + bytes(SECTOR_BYTES) + records[2 * SECTOR_BYTES :]

    with pytest.raises(StorageFailedError, match="commit 2 in it is lost"):
        reading(tmp_path, lost)


def test_what_older_generations_have_left_counts_for_nothing(tmp_path: Path) -> None:
    left = packed(*[b"left"] * 10, generation=GENERATION - 1)

    assert reading(tmp_path, left) == []
    assert reading(tmp_path, packed(b"new") + left[SECTOR_BYTES:]) == [b"new"]


@pytest.mark.parametrize("generation", [GENERATION + 1, GENERATION - MARKED_GENERATIONS - 1, 3 * GENERATION, 1])
def test_a_journal_that_goes_on_from_other_data_is_refused(tmp_path: Path, generation: int) -> None:
    """LMDB's file is an older copy, or the journal is."""
    with pytest.raises(StorageFailedError, match="keep the directory"):
        reading(tmp_path, packed(b"other", generation=generation))


@pytest.mark.parametrize(("later", "is_taken_in"), [(0, True), (-1, True), (1, False), (-200, False), (10**6, False)])
def test_where_lmdb_has_everything_a_journal_may_hold_what_it_has_applied(
    tmp_path: Path, later: int, is_taken_in: bool
) -> None:
    """A settled database does not go with the journal of a time when it was another's."""
    (tmp_path / "journal").write_bytes(packed(*SMALL, generation=GENERATION + later))

    if is_taken_in:
        assert read_journal(tmp_path, JournalState(GENERATION, 0)) == []
    else:
        with pytest.raises(StorageFailedError, match="does not belong to the data file"):
            read_journal(tmp_path, JournalState(GENERATION, 0))


@pytest.mark.parametrize("size_bytes", [None, 0, SIZE_BYTES - 1, SIZE_BYTES + SECTOR_BYTES])
def test_a_journal_that_is_gone_or_has_another_size_is_refused(tmp_path: Path, size_bytes: int | None) -> None:
    if size_bytes is not None:
        (tmp_path / "journal").write_bytes(bytes(size_bytes))

    with pytest.raises(StorageFailedError, match="keep the directory"):
        read_journal(tmp_path, JournalState(GENERATION, SIZE_BYTES))


def test_generations_go_on_beyond_the_marks_there_are(tmp_path: Path) -> None:
    """Most are short: what is behind their records is left of many others."""
    journal = begun(tmp_path)
    cleared = 0

    for number in range(2 * MARKED_GENERATIONS + 20):
        journal.begin()
        cleared += not journal.in_use
        payloads = [b"%d" % number] * (12 if number % 50 == 0 else 1) if journal.in_use else []
        for payload in payloads:
            assert journal.write(payload)
        assert journal.read() == payloads

    assert cleared == 2


def test_a_client_cannot_know_which_generation_is_next(tmp_path: Path) -> None:
    generations = [begun(tmp_path).next_state.generation for _ in range(4)]

    assert len({generation >> 8 for generation in generations}) == 4


def test_what_the_disk_has_lost_while_the_journal_was_open_is_reported(tmp_path: Path) -> None:
    journal = begun(tmp_path)
    journal.write(b"kept")
    journal.write(b"lost")
    with (tmp_path / "journal").open("r+b") as file:
        file.seek(SECTOR_BYTES)
        file.write(bytes(SECTOR_BYTES))

    with pytest.raises(StorageFailedError, match="1 of 2 commits"):
        journal.read()


@pytest.mark.parametrize(("code", "expected"), [(errno.ENOSPC, StorageFullError), (errno.EIO, StorageFailedError)])
def test_a_full_disk_is_distinguished_from_a_broken_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, code: int, expected: type[Exception]
) -> None:
    def fail(*_: object) -> None:
        raise OSError(code, os.strerror(code))

    monkeypatch.setattr("os.pwrite", fail)

    with pytest.raises(StorageFailedError, match="start again") as failed:
        begun(tmp_path)

    assert type(failed.value) is expected


def test_the_file_is_for_its_owner_alone(tmp_path: Path) -> None:
    begun(tmp_path)

    assert (tmp_path / "journal").stat().st_mode & 0o077 == 0
