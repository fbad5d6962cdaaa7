"""The offline dump: all stored data as JSON lines, with corruption reported."""

import json
import shutil
from collections.abc import Iterator
from itertools import islice
from mmap import PAGESIZE
from pathlib import Path
from typing import Any
from uuid import UUID

import pytest
from node_storage.segments import put_segment, segments_of

from rewind_cluster.columns import Events, pack_events
from rewind_cluster.entry import HEADER_BYTES, Entry, EntryKind
from rewind_cluster.records import Marking, RecordBatch, RecordKind, Refusal, pack_record, pack_refusal, pack_run
from rewind_node.storage.base.errors import DataDirectoryInUseError, StorageFailedError, UnknownFormatError
from rewind_node.storage.base.formats import NEWEST_FORMAT
from rewind_node.storage.base.layout import CONTEXT_KEY, INDEX_TABLES, format_row
from rewind_node.storage.data_directory import DataDirectory, init_or_check_format
from rewind_node.storage.engine.lmdb_engine import LmdbEngine
from rewind_node.storage.engine.lmdb_reader import LmdbReader
from rewind_node.storage.log.store import GroupRow, NodeStore, PositionRow, ReplicaState, SessionRun, StreamRow
from rewind_node.tools.dump.dump import dump

ONE, TWO, THREE = (UUID(int=number) for number in (1, 2, 3))
PAGE_FLAGS_OFFSET = 10  # in the header of an LMDB page, after its number and a pad
STATE = ReplicaState(7, 3, 9, 3, b"", 0, b"", 0)

Line = dict[str, Any]


def append_record(stream: str, first_version: int, ids: list[UUID]) -> bytes:
    count = len(ids)
    columns = Events(b"".join(one.bytes for one in ids), ["T"] * count, [b""] * count, [None] * count)
    return pack_run(RecordBatch(0, 0, 0, 0, [stream], [first_version], [count], None), pack_events(columns))


@pytest.fixture
def entries(log: Any) -> list[Entry]:
    refusal = pack_refusal(Refusal(1, 2, 1, "b", 0, 1))
    return [
        log.entry(kind=EntryKind.NOOP),
        log.entry(b"members", kind=EntryKind.MEMBERSHIP),
        log.entry(append_record("ä", 1, [ONE, TWO]) + append_record("b", 5, [THREE]) + refusal, term=2, context=4),
    ]


@pytest.fixture
def directory(tmp_path: Path, entries: list[Entry]) -> Path:
    opened = DataDirectory.open(tmp_path)
    store = opened.store
    store.create_partition(1)
    store.put_replica_state(1, STATE)
    store.append_entries(1, entries)
    rows = {"ä": [StreamRow(1, 2, 3, 0, 10)], "b": [StreamRow(5, 1, 3, 10, 10)]}
    put_segment(segments_of(store), rows, context=4, through=3)
    store.put_positions(1, 4, [PositionRow(1, 3, 3)])
    store.put_session_runs(1, [SessionRun(1, 2, 1, 3, 0, 1, [1, "s", 0, 1, True])])
    store.put_groups(1, [GroupRow(4, "mailer", b"state")])
    store.commit()
    opened.close()
    return tmp_path


def lines_of(directory: Path) -> list[Line]:
    written: list[str] = []
    dump(directory, written.append)
    assert all(line.endswith("\n") and line.count("\n") == 1 for line in written)
    return [json.loads(line) for line in written]


def damage_in(lines: list[Line]) -> list[tuple[Any, ...]]:
    return [(line["partition"], line["table"], line["where"]) for line in lines if line["kind"] == "damage"]


def change(directory: Path, table: str, key: bytes, value: bytes | None) -> None:
    engine = LmdbEngine.open(directory / "shard-0")
    if value is None:
        engine.delete(table, [key])
    else:
        engine.put(table, [(key, value)])
    engine.commit()
    engine.close()


def damage_page_of(directory: Path, row: bytes) -> None:
    """Make the page that holds a row unusable: what its header says it is."""
    file = directory / "shard-0" / "data.mdb"
    data = bytearray(file.read_bytes())
    data[data.index(row) // PAGESIZE * PAGESIZE + PAGE_FLAGS_OFFSET] ^= 0xFF
    file.write_bytes(data)


def flipped(data: bytes, place: int) -> bytes:
    return data[:place] + bytes((data[place] ^ 1,)) + data[place + 1 :]


def test_the_rows_of_every_index_table_are_verified(directory: Path) -> None:
    key = CONTEXT_KEY.pack(1, 9)
    for table in INDEX_TABLES:
        change(directory, table, key, b"without a checksum")

    assert damage_in(lines_of(directory)) == [(1, table, key.hex()) for table in INDEX_TABLES]


def test_a_dump_reports_state_and_entries(directory: Path, entries: list[Entry]) -> None:
    lines = lines_of(directory)

    def line(entry: Entry, appends: list[Line]) -> Line:
        place = {"partition": 1, "kind": "entry", "index": entry.index, "term": entry.term, "context": entry.context}
        return {**place, "digest": entry.digest.hex(), "appends": appends}

    assert lines == [
        {"partition": 1, "kind": "state", "term": 3, "vote": 9, "applied": 3, "last": 3},
        line(entries[0], []),
        line(entries[1], []),
        line(
            entries[2],
            [
                {"stream": "ä", "version": 1, "ids": [str(ONE), str(TWO)]},
                {"stream": "b", "version": 5, "ids": [str(THREE)]},
            ],
        ),
    ]


def test_a_dump_reports_marks_and_their_corrupt_rows(directory: Path, log: Any) -> None:
    entry = log.entry(pack_record(RecordKind.MARK, Marking(1, 3, 1, {"ö": 17})), term=2, context=4)
    change(directory, "log:1", entry.index.to_bytes(8), entry.data)
    change(directory, "marks", b"\0\1\0\0\0\4m", bytes(12))

    lines = lines_of(directory)

    assert [line["marks"] for line in lines if "marks" in line] == [{"ö": 17}]
    assert damage_in(lines) == [(1, "marks", "0001000000046d")]


def test_a_dump_changes_nothing(directory: Path) -> None:
    def contents() -> dict[str, tuple[int, bytes]]:
        files = [path for path in directory.rglob("*") if path.is_file()]
        return {str(path): (path.stat().st_mtime_ns, path.read_bytes()) for path in files}

    before = contents()

    lines_of(directory)

    assert contents() == before


def test_a_dump_of_a_killed_node_reports_what_only_the_journal_has_and_changes_nothing(
    directory: Path, tmp_path: Path, log: Any
) -> None:
    copy = tmp_path / "copy"
    opened = DataDirectory.open(directory)
    for _ in range(3):
        opened.store.append_entries(1, [log.entry(kind=EntryKind.NOOP, term=2)])
        opened.store.commit()
    shutil.copytree(directory / "shard-0", copy / "shard-0")
    opened.close()
    before = {path.name: path.read_bytes() for path in (copy / "shard-0").iterdir()}

    lines = lines_of(copy)

    assert [line["index"] for line in lines if line["kind"] == "entry"] == [1, 2, 3, 4, 5, 6]
    assert damage_in(lines) == []
    assert {path.name: path.read_bytes() for path in (copy / "shard-0").iterdir()} == before


def test_corrupt_pages_of_a_killed_node_cost_a_dump_only_what_they_hold(
    directory: Path, tmp_path: Path, log: Any
) -> None:
    opened = DataDirectory.open(directory)
    more = [log.entry(b"x" * 500, kind=EntryKind.NOOP, term=2) for _ in range(97)]
    opened.store.append_entries(1, more)
    opened.store.commit()
    opened.store.append_entries(1, [log.entry(b"in the journal", kind=EntryKind.NOOP, term=2)])
    opened.store.commit()
    shutil.copytree(directory / "shard-0", tmp_path / "copy" / "shard-0")
    opened.close()
    damage_page_of(tmp_path / "copy", more[46].data)

    lines = lines_of(tmp_path / "copy")

    dumped = {line["index"] for line in lines if line["kind"] == "entry"}
    assert {1, 2, 3, 99, 100, 101} <= dumped
    assert dumped | {where for _, _, where in damage_in(lines)} == set(range(1, 102))
    assert len(dumped) < 101


def test_a_copy_of_the_data_alone_is_dumped_and_left_as_it_is(directory: Path, tmp_path: Path) -> None:
    copy = tmp_path / "copy"
    (copy / "shard-0").mkdir(parents=True)
    shutil.copy(directory / "shard-0" / "data.mdb", copy / "shard-0")

    assert len(lines_of(copy)) == 4
    assert [path.name for path in copy.rglob("*")] == ["shard-0", "data.mdb"]


def test_partitions_come_in_order_of_their_numbers(directory: Path) -> None:
    opened = DataDirectory.open(directory)
    for partition in (10, 2, 0):
        opened.store.create_partition(partition)
        opened.store.put_replica_state(partition, STATE)
    opened.store.commit()
    opened.close()

    states = [line["partition"] for line in lines_of(directory) if line["kind"] == "state"]

    assert states == [0, 1, 2, 10]


def test_a_directory_in_use_is_refused(directory: Path) -> None:
    opened = DataDirectory.open(directory)

    with pytest.raises(DataDirectoryInUseError):
        lines_of(directory)

    opened.close()
    assert len(lines_of(directory)) == 4


def test_a_dump_lets_go_of_the_directory(directory: Path) -> None:
    lines_of(directory)

    DataDirectory.open(directory).close()


@pytest.mark.parametrize("name", ["", "nowhere"])
def test_a_directory_without_data_is_reported(tmp_path: Path, name: str) -> None:
    with pytest.raises(StorageFailedError, match="holds no data"):
        lines_of(tmp_path / name)


def test_a_newer_format_is_refused(directory: Path) -> None:
    engine = LmdbEngine.open(directory / "shard-0")
    engine.put("node", [format_row(NEWEST_FORMAT + 1)])
    engine.commit()
    engine.close()

    with pytest.raises(UnknownFormatError):
        lines_of(directory)


def test_a_file_that_is_no_database_is_refused(directory: Path) -> None:
    (directory / "shard-0" / "data.mdb").write_bytes(b"x" * 8192)

    with pytest.raises(StorageFailedError, match="not a database"):
        lines_of(directory)


@pytest.mark.parametrize("place", range(0, HEADER_BYTES, 3))
def test_a_corrupt_entry_is_reported_and_the_others_are_dumped(
    directory: Path, entries: list[Entry], place: int
) -> None:
    change(directory, "log:1", (2).to_bytes(8), flipped(entries[1].data, place))

    lines = lines_of(directory)

    assert damage_in(lines) == [(1, "log:1", 2)]
    assert [line["index"] for line in lines if line["kind"] == "entry"] == [1, 3]


def test_entries_on_a_corrupt_page_are_reported_and_those_beyond_it_are_dumped(directory: Path, log: Any) -> None:
    opened = DataDirectory.open(directory)
    more = [log.entry(b"x" * 500, kind=EntryKind.NOOP, term=2) for _ in range(97)]
    opened.store.append_entries(1, more)
    opened.store.commit()
    opened.close()
    damage_page_of(directory, more[46].data)  # entry 50's

    lines = lines_of(directory)

    dumped = {line["index"] for line in lines if line["kind"] == "entry"}
    reported = {where for _, _, where in damage_in(lines)}
    assert 50 in reported
    assert {1, 2, 3, 99, 100} <= dumped
    assert dumped | reported == set(range(1, 101))


def test_entries_that_a_corrupt_tree_does_not_lead_to_are_reported(
    directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    scan = LmdbReader.scan

    def scan_ending_early(self: LmdbReader, table: str, start: bytes, stop: bytes) -> Iterator[tuple[bytes, bytes]]:
        return islice(scan(self, table, start, stop), 1) if table == "log:1" else scan(self, table, start, stop)

    monkeypatch.setattr(LmdbReader, "scan", scan_ending_early)

    lines = lines_of(directory)

    assert damage_in(lines) == [(1, "log:1", 2)]
    assert [line["index"] for line in lines if line["kind"] == "entry"] == [1, 3]


def test_a_missing_entry_is_reported(directory: Path) -> None:
    change(directory, "log:1", (2).to_bytes(8), None)

    lines = lines_of(directory)

    assert damage_in(lines) == [(1, "log:1", None), (1, "log:1", 2)], "the log as a whole, and where"
    assert [line["index"] for line in lines if line["kind"] == "entry"] == [1, 3]


def test_an_entry_that_does_not_continue_the_one_before_is_reported(directory: Path, entries: list[Entry]) -> None:
    other = Entry.build(EntryKind.NOOP, term=1, index=2, timestamp=99, previous_digest=entries[0].digest)
    change(directory, "log:1", (2).to_bytes(8), other.data)

    lines = lines_of(directory)

    assert damage_in(lines) == [(1, "log:1", 3)]
    assert "digest" in lines[3]["error"]


def test_an_entry_of_an_older_term_than_the_one_before_is_reported(directory: Path, entries: list[Entry]) -> None:
    older = Entry.build(EntryKind.NOOP, term=0, index=2, timestamp=1, previous_digest=entries[0].digest)
    change(directory, "log:1", (2).to_bytes(8), older.data)

    assert (1, "log:1", 2) in damage_in(lines_of(directory))


def test_an_entry_in_another_s_place_is_reported(directory: Path, entries: list[Entry]) -> None:
    change(directory, "log:1", (2).to_bytes(8), entries[0].data)

    assert damage_in(lines_of(directory)) == [(1, "log:1", 2)]


def test_a_corrupt_state_is_reported_and_the_log_is_dumped(directory: Path) -> None:
    change(directory, "raft", b"\x00\x01", b"\x00" * 60)

    lines = lines_of(directory)

    assert damage_in(lines) == [(1, "raft", None)]
    assert [line["kind"] for line in lines] == ["damage", "entry", "entry", "entry"]


def test_a_log_without_a_state_is_reported(directory: Path) -> None:
    change(directory, "raft", b"\x00\x01", None)

    assert damage_in(lines_of(directory)) == [(1, "raft", None)]


@pytest.mark.parametrize("bytes_max", [1, 1 << 20])
def test_a_replica_that_was_dropped_is_not_reported(directory: Path, bytes_max: int) -> None:
    opened = DataDirectory.open(directory)
    opened.store.drop_partition(1, bytes_max)
    opened.store.commit()
    opened.close()

    assert lines_of(directory) == []


def test_a_state_without_a_log_is_reported(directory: Path) -> None:
    opened = DataDirectory.open(directory)
    opened.store.put_replica_state(2, STATE)
    opened.store.commit()
    opened.close()

    assert (2, "log:2", None) in damage_in(lines_of(directory))


def test_an_applied_mark_beyond_the_log_is_reported(directory: Path) -> None:
    change(directory, "log:1", (3).to_bytes(8), None)

    assert damage_in(lines_of(directory)) == [(1, "raft", None)]


@pytest.mark.parametrize("table", ["streams", "filters", "segments", "positions", "sessions", "groups"])
def test_a_corrupt_index_row_is_reported_with_its_key(directory: Path, table: str) -> None:
    opened = DataDirectory.open(directory)
    key, value = next(opened.store.engine.scan(table, b"", b"\xff" * 9))
    opened.close()
    change(directory, table, key, flipped(value, 3))

    lines = lines_of(directory)

    assert damage_in(lines) == [(1, table, key.hex())]
    assert [line["kind"] for line in lines] == ["state", "entry", "entry", "entry", "damage"]


def test_a_corrupt_format_is_reported_and_the_rest_is_dumped(directory: Path) -> None:
    change(directory, "node", b"format", b"\x00" * 8)

    lines = lines_of(directory)

    assert damage_in(lines) == [(None, "node", "format")]
    assert len(lines) == 5


def test_a_dump_of_a_lost_table_goes_on_with_the_other_partitions(tmp_path: Path, entries: list[Entry]) -> None:
    (tmp_path / "shard-0").mkdir()
    engine = LmdbEngine.open(tmp_path / "shard-0")
    init_or_check_format(engine)
    store = NodeStore(engine)
    for partition in (1, 2):
        store.put_replica_state(partition, STATE)
    store.create_partition(2)
    store.append_entries(2, entries)
    store.commit()
    engine.close()

    lines = lines_of(tmp_path)

    assert [(line["partition"], line["kind"]) for line in lines if line["partition"] == 2] == [(2, "state")] + [
        (2, "entry")
    ] * 3
    assert (1, "log:1", None) in damage_in(lines)
