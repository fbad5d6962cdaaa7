"""The LMDB engine with a journal: recovery after the last process, and the files that it refuses."""

import errno
import os
import resource
import shutil
import signal
from collections.abc import Callable, Iterator
from mmap import PAGESIZE
from pathlib import Path
from typing import Any

import pytest

from rewind_node.storage.base.errors import StorageError, StorageFailedError
from rewind_node.storage.engine.lmdb_engine import LmdbEngine
from rewind_node.storage.engine.lmdb_reader import LmdbReader
from rewind_node.tools.dump.offline_reader import open_offline

MAP_BYTES = 1 << 20
JOURNAL_BYTES = 64 << 10
FILES = ("data.mdb", "journal")
PAGE_FLAGS_OFFSET = 10  # in the header of an LMDB page, after its number and a pad
Rows = list[tuple[bytes, bytes]]


def rows(first: int, count: int = 1, value_bytes: int = 20) -> Rows:
    return [(b"%08d" % number, b"v" * value_bytes) for number in range(first, first + count)]


def content(reader: LmdbReader) -> Rows:
    return list(reader.scan("t", b"", b"\xff"))


def opened(path: Path) -> LmdbEngine:
    engine = LmdbEngine.open(path, map_bytes=MAP_BYTES)
    engine.keep_journal(JOURNAL_BYTES)
    engine.create_table("t")
    return engine


def put(engine: LmdbEngine, items: Rows) -> None:
    engine.put("t", items)
    engine.commit()


def put_until_refused(engine: LmdbEngine) -> int:
    """Commit row after row and return how many the disk has taken."""
    for number in range(10_000):
        try:
            put(engine, rows(number, value_bytes=2000))
        except StorageFailedError:
            return number
    raise AssertionError("the disk has no end")


def copied(path: Path, name: str = "copy") -> Path:
    """Return what a kill would leave now."""
    copy = path / name
    copy.mkdir()
    for file in FILES:
        shutil.copy(path / file, copy)
    return copy


@pytest.fixture
def engine(tmp_path: Path) -> Iterator[LmdbEngine]:
    """Return an engine with a table that LMDB has."""
    engine = opened(tmp_path)
    engine.commit()
    yield engine
    engine.close()


def test_commits_are_in_the_journal_until_it_is_full_and_then_in_lmdb(engine: LmdbEngine, tmp_path: Path) -> None:
    put(engine, rows(0))
    after_one = content(LmdbReader.open(copied(tmp_path, "one")))
    for number in range(1, 1 + JOURNAL_BYTES // 512):
        put(engine, rows(number))

    after_many = content(LmdbReader.open(copied(tmp_path, "many")))

    assert after_one == []
    assert after_many == rows(0, 1 + JOURNAL_BYTES // 512)


def test_after_an_orderly_end_lmdb_alone_has_everything(engine: LmdbEngine, tmp_path: Path) -> None:
    put(engine, rows(0, 5))
    engine.put("t", rows(5))

    engine.close()

    (tmp_path / "journal").unlink()
    assert content(LmdbReader.open(tmp_path)) == rows(0, 5)


def test_an_idle_engine_writes_nothing(engine: LmdbEngine, tmp_path: Path) -> None:
    put(engine, rows(0))
    before = [(tmp_path / name).stat().st_mtime_ns for name in FILES]

    for _ in range(3):
        engine.put("t", [])
        engine.delete("t", [b"missing"])
        engine.commit()

    assert [(tmp_path / name).stat().st_mtime_ns for name in FILES] == before


def test_what_is_not_bytes_but_like_them_comes_back_as_it_was(engine: LmdbEngine, tmp_path: Path) -> None:
    values: list[Any] = [bytearray(b"array"), memoryview(b"a view of a part")[2:6]]

    put(engine, [(b"%d" % number, value) for number, value in enumerate(values)])

    assert content(open_offline(copied(tmp_path))) == [(b"0", b"array"), (b"1", b"view")]


def test_a_transaction_that_outgrows_the_map_keeps_what_the_journal_has(engine: LmdbEngine, tmp_path: Path) -> None:
    put(engine, rows(0, 5))
    engine.create_table("u")
    engine.put("u", [(b"a", bytes(100))])
    engine.commit()

    put(engine, rows(5, 10, value_bytes=300_000))

    assert content(engine) == rows(0, 5) + rows(5, 10, value_bytes=300_000)
    assert engine.get("u", b"a") == bytes(100)
    assert content(open_offline(copied(tmp_path))) == content(engine)


@pytest.mark.parametrize("call", ["pwrite", "fdatasync"])
def test_a_journal_that_cannot_be_written_fails_the_engine_permanently(
    engine: LmdbEngine, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, call: str
) -> None:
    def fail(*_: object) -> None:
        raise OSError(errno.EIO, "Input/output error")

    put(engine, rows(0))
    engine.put("t", rows(1))
    monkeypatch.setattr(os, call, fail)
    with pytest.raises(StorageFailedError, match="journal failed"):
        engine.commit()
    monkeypatch.undo()

    for attempt in (engine.commit, lambda: engine.put("t", rows(2)), lambda: engine.get("t", b"x"), engine.commit):
        with pytest.raises(StorageError):
            attempt()
    engine.close()

    again = opened(tmp_path)
    assert content(again) in (rows(0), rows(0, 2))  # the second commit was never acknowledged
    again.close()


def test_a_full_disk_at_lmdb_s_commit_loses_nothing_that_the_journal_has(engine: LmdbEngine, tmp_path: Path) -> None:
    soft, hard = resource.getrlimit(resource.RLIMIT_FSIZE)
    handler = signal.signal(signal.SIGXFSZ, signal.SIG_IGN)
    resource.setrlimit(resource.RLIMIT_FSIZE, ((tmp_path / "data.mdb").stat().st_size + JOURNAL_BYTES, hard))
    try:
        committed = put_until_refused(engine)
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, (soft, hard))
        signal.signal(signal.SIGXFSZ, handler)
    engine.close()

    again = opened(tmp_path)

    assert committed > 20
    assert content(again)[:committed] == rows(0, committed, value_bytes=2000)
    assert len(content(again)) <= committed + 1
    again.close()


def test_a_corrupt_page_that_the_journal_leads_to_is_reported_and_nothing_is_changed(
    engine: LmdbEngine, tmp_path: Path
) -> None:
    put(engine, rows(0, 1000, value_bytes=400))  # more than the journal takes
    put(engine, rows(500))
    copy = copied(tmp_path)
    data = bytearray((copy / "data.mdb").read_bytes())
    data[data.rindex(b"00000500v") // PAGESIZE * PAGESIZE + PAGE_FLAGS_OFFSET] ^= 0xFF
    (copy / "data.mdb").write_bytes(data)
    before = [(copy / name).read_bytes() for name in FILES]

    for opening in (LmdbEngine.open, open_offline):
        with pytest.raises(StorageFailedError, match="damaged"):
            opening(copy)

    assert [(copy / name).read_bytes() for name in FILES] == before


@pytest.mark.parametrize(
    ("write", "key", "damaged"),
    [
        (LmdbEngine.append, b"00000020", b"00000022"),
        (LmdbEngine.append, b"00000011", b"00000051"),
        (LmdbEngine.put, b"00000011", b"00000051"),
    ],
)
def test_a_row_is_repeated_where_it_was_though_a_corrupt_key_leads_searches_astray(
    tmp_path: Path, write: Callable[[LmdbEngine, str, Rows], None], key: bytes, damaged: bytes
) -> None:
    """Else an append may replace a row whose key is equal now: the table would silently end earlier."""
    engine = opened(tmp_path)
    engine.append("t", rows(1, 21))
    engine.commit()
    engine.close()
    file = tmp_path / "data.mdb"
    file.write_bytes(file.read_bytes().replace(key + b"v", damaged + b"v"))
    engine = opened(tmp_path)
    engine.create_table("u")
    engine.commit()
    assert engine.get("t", b"00000001")  # LMDB remembers where that was
    write(engine, "t", rows(22))
    engine.commit()

    again = LmdbEngine.open(copied(tmp_path))

    assert again.run("t", b"", 30) == engine.run("t", b"", 30)
    assert again.count("t") == 22
    again.close()
    engine.close()


def test_an_append_is_repeated_though_the_last_key_has_been_corrupt_since(engine: LmdbEngine, tmp_path: Path) -> None:
    put(engine, rows(0, 1000, value_bytes=400))  # more than the journal takes
    engine.append("t", rows(1000))
    engine.commit()
    copy = copied(tmp_path)
    data = (copy / "data.mdb").read_bytes()
    (copy / "data.mdb").write_bytes(data.replace(b"00000999v", b"80000999v"))

    again = LmdbEngine.open(copy)

    assert again.count("t") == 1001
    assert again.get("t", b"00001000") == b"v" * 20
    again.close()


@pytest.mark.parametrize(("older", "in_order"), [("data.mdb", False), ("journal", False), ("data.mdb", True)])
def test_files_of_different_times_are_refused(engine: LmdbEngine, tmp_path: Path, older: str, in_order: bool) -> None:
    """Where a process has ended between them; within one, a journal may be taken for one whose commits LMDB has."""
    put(engine, rows(0))
    if in_order:
        engine.close()
    copy = copied(tmp_path)
    engine.close()
    again = opened(tmp_path)
    put(again, rows(1))
    put(again, rows(2))
    newer = copied(tmp_path, "newer")
    again.close()
    shutil.copy(copy / older, newer)

    for opening in (LmdbEngine.open, open_offline):
        with pytest.raises(StorageFailedError, match="keep the directory"):
            opening(newer)


def test_a_dump_of_files_that_cannot_be_written_to_says_what_to_do(
    engine: LmdbEngine, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    put(engine, rows(0))
    copy = copied(tmp_path)
    monkeypatch.setattr(os, "access", lambda *_: False)

    with pytest.raises(StorageFailedError, match="copy the data directory, and read the copy"):
        open_offline(copy)


def test_lmdb_commits_before_a_deletion_frees_more_pages_than_one_page_lists(
    engine: LmdbEngine, tmp_path: Path
) -> None:
    for number in range(0, 1000, 100):
        engine.put("t", rows(number, 100, 4000))
        engine.commit_without_journal()
    left: list[int] = []

    for number in range(10):
        engine.delete_range("t", b"", b"\xff", 50)
        engine.commit()
        left.append(len(content(LmdbReader.open(copied(tmp_path, f"copy-{number}")))))

    assert left == [1000] * 5 + [700] * 5


def test_a_commit_without_journal_is_seen_by_a_reader_of_the_database_alone(engine: LmdbEngine, tmp_path: Path) -> None:
    put(engine, rows(0))
    engine.put("t", rows(1))

    engine.commit_without_journal()

    assert content(LmdbReader.open(copied(tmp_path))) == rows(0, 2)
    assert not engine.dirty
