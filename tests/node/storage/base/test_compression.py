"""Compressed rows, on both engines."""

import hashlib
import subprocess
import sys
import tracemalloc
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from random import Random

import pytest
from fuzzing.alterations import PARSER_SEEDS, altered
from node_storage.corruption import with_flipped_bit
from node_storage.searching import files_with
from structlog.testing import capture_logs

from rewind_cluster.entry import HEADER_BYTES, Entry
from rewind_cluster.errors import DamagedError
from rewind_cluster.feature_levels import COMPACT_ROWS
from rewind_node.partition.repair import Repair, RepairPhase
from rewind_node.storage.base import compression
from rewind_node.storage.base.compression import MAGIC, TRAILER, Compression, is_compressed, plain_size
from rewind_node.storage.base.errors import StorageFailedError
from rewind_node.storage.base.layout import NODE, PIECES, U64
from rewind_node.storage.base.tables import TABLE_END
from rewind_node.storage.data_directory import DataDirectory
from rewind_node.storage.log.log_pieces import PIECE_BYTES
from rewind_node.storage.log.store import NodeStore, ReplicaState

LOG = "log:1"
TEXT = b'{"account_id":"7","description":"Rumpelstiltskin","created_at":"2027-01-01T00:00:00.000Z"}'
FRAME_OF_TEXT = bytes.fromhex(
    "28b52ffd205aa50100b07b223752756d70656c7374696c74736b696e3031547d"
    "0bfcf90df65777b1fedc6d69e363ab0d1cb95da39763679b316331dd8bffff"
)
PURE_COPY = """
import pathlib, sys
sys.modules["rewind_cluster.fast._fast"] = None
from rewind_cluster.entry import Entry
from rewind_node.storage.data_directory import DataDirectory
store = DataDirectory.open(pathlib.Path(sys.argv[1])).store
store.set_compression(is_on=True)
entries = list(map(Entry.decode, store.scan_entries(1, 1, 3)))
store.truncate(1, 1)
store.append_entries(1, entries[:2])
store.commit()
"""


@pytest.fixture
def store(store, machine):  # noqa: ARG001 - pytest 8 finds its parameters only if it is named here
    store.set_compression(is_on=True)
    return store


def stored_values(engine):
    return [value for table in (LOG, PIECES) for _, value in engine.scan(table, b"", TABLE_END, stored=True)]


def forms(engine):
    return list(map(is_compressed, stored_values(engine)))


def assert_has(store, entries):
    assert list(map(Entry.decode, store.scan_entries(1, 1, store.last_index(1)))) == entries


def encoded(*values, page_value_bytes=PIECE_BYTES):
    coder = Compression(page_value_bytes)
    coder.is_on = True
    return [stored for _, stored in coder.encode(LOG, [(b"key", value) for value in values])]


def opened(path, *, is_on):
    directory = DataDirectory.open(path)
    directory.store.raise_format(COMPACT_ROWS)
    directory.store.set_compression(is_on=is_on)
    directory.store.create_partition(1)
    directory.store.put_replica_state(1, ReplicaState(replica=1, term=1))
    return closing(directory)


def test_the_dictionary_and_the_frames_of_data_format_9_never_change():
    digest = hashlib.sha256(compression.dictionary()).hexdigest()

    assert digest == "2d7ec792bb73a9440121e1d316242883dfdb009406b8e5e7d60658837525b049"
    assert Compression(PIECE_BYTES).decode(LOG, FRAME_OF_TEXT) == TEXT


@pytest.mark.parametrize("content", [b"another", None])
def test_a_changed_or_missing_dictionary_stops_the_start(tmp_path, monkeypatch, content):
    monkeypatch.setattr(compression, "DICTIONARY_FILE", file := tmp_path / "rows.zdict")
    monkeypatch.setattr(compression, "dictionary", compression.dictionary.__wrapped__)
    if content:
        file.write_bytes(content)

    with pytest.raises(StorageFailedError, match="install Rewind again"):
        DataDirectory.open(tmp_path / "data")


def test_every_read_gives_what_was_written_also_after_a_crash_and_with_the_setting_off(machine, store):
    rows = [(U64.pack(number), TEXT * number) for number in range(1, 21)]
    store.engine.append(LOG, rows[:10])
    store.engine.put(LOG, rows[10:])
    store.commit()

    engine = machine.crash()
    engine.compression.is_on = False

    assert (NodeStore(engine).format, forms(engine)) == (COMPACT_ROWS, [True] * 20)
    assert [engine.floor(LOG, key) for key, _ in rows] == [(key, engine.get(LOG, key)) for key, _ in rows] == rows
    assert engine.run(LOG, b"", 20) == engine.around(LOG, rows[9][0], 20) == rows
    assert list(engine.scan(LOG, b"", TABLE_END, reverse=True)) == rows[::-1]
    assert engine.values(LOG, rows[0][0], 20) == [value for _, value in rows]
    assert engine.last(LOG) == engine.floor(LOG, U64.pack(99)) == rows[-1]
    assert list(map(plain_size, stored_values(engine))) == [len(value) for _, value in rows]


@pytest.mark.parametrize("is_on", [False, True])
def test_data_that_looks_like_a_compressed_row_comes_back_unchanged(store, log, is_on):
    store.set_compression(is_on=is_on)
    entries = [log.entry(bytes(PIECE_BYTES - HEADER_BYTES) + FRAME_OF_TEXT)]  # A piece begins with it.

    store.append_entries(1, entries)
    store.engine.put(NODE, [(b"key", FRAME_OF_TEXT)])

    assert_has(store, entries)
    assert store.engine.get(NODE, b"key") == FRAME_OF_TEXT


@pytest.mark.slow
def test_pure_python_reads_the_rows_and_writes_the_same_ones(tmp_path, log):
    with opened(tmp_path, is_on=True) as directory:
        directory.store.append_entries(1, [log.entry(TEXT), log.entry(TEXT * 200)])
        expected = stored_values(directory.engine)
        directory.store.append_entries(1, [log.entry(TEXT)])
        directory.store.commit()

    subprocess.run([sys.executable, "-c", PURE_COPY, tmp_path], check=True)

    with opened(tmp_path, is_on=False) as directory:
        assert stored_values(directory.engine) == expected


def test_a_row_that_gains_little_or_no_page_stays_plain():
    noise = Random(1).randbytes
    values = [b"", b"x", noise(500), noise(500) + bytes(50), noise(2100) + bytes(1980), bytes(70_000)]

    assert encoded(*values) == values
    assert all(map(is_compressed, encoded(noise(500) + bytes(150), noise(1950) + bytes(150))))
    assert all(map(is_compressed, encoded(values[4], bytes(32_752), page_value_bytes=32_752)))


def test_random_rows_are_seldom_tried_and_text_among_or_after_them_is_compressed(monkeypatch):
    noise, tried, compress = Random(1).randbytes(300), [], compression._contexts.compress
    monkeypatch.setattr(compression._contexts, "compress", lambda value: tried.append(value) or compress(value))

    assert sum(map(is_compressed, encoded(*[noise] * 5000, *[TEXT] * 100))) >= 100 - compression.SKIPS_MAX
    assert tried.count(noise) < 500
    assert sum(map(is_compressed, encoded(*([noise] * 10 + [TEXT]) * 20))) == 20


@pytest.mark.parametrize("frame", [FRAME_OF_TEXT[:-2], FRAME_OF_TEXT[:20], b""], ids=["wrong", "cut", "empty"])
def test_a_frame_that_does_not_give_the_row_back_is_not_stored_and_is_logged_once(monkeypatch, frame):
    monkeypatch.setattr(compression._contexts, "compress", lambda _: frame)

    with capture_logs() as logs:
        assert encoded(TEXT * 2, TEXT * 3) == [TEXT * 2, TEXT * 3]

    assert [each["log_level"] for each in logs] == ["error"]


def test_threads_do_not_share_the_librarys_contexts():
    def round_trips(number):
        values = [b"%d" % number + TEXT * 40] * 200
        return list(map(compression.open_frame, encoded(*values))) == values

    with ThreadPoolExecutor(4) as pool:
        assert all(pool.map(round_trips, range(4)))


@pytest.mark.parametrize("was_on", [True, False])
def test_with_the_setting_off_rewritten_rows_keep_their_form(store, log, was_on):
    store.set_compression(is_on=was_on)
    entries = [log.entry(body) for body in (TEXT, TEXT * 200, Random(1).randbytes(5000) + TEXT * 200)]
    store.append_entries(1, entries)
    before = stored_values(store.engine)
    store.set_compression(is_on=False)

    store.rewrite_entries(1, entries[:2])
    store.replace_entry(1, entries[2])  # Only its further pieces are compressed.
    store.engine.replace_run(LOG, b"", 3, store.engine.run(LOG, b"", 3))

    assert (stored_values(store.engine), any(forms(store.engine))) == (before, was_on)
    store.append_entries(1, [later := log.entry(TEXT)])
    assert later.data in stored_values(store.engine)


@pytest.mark.parametrize("is_on", [True, False])
def test_a_defragmentation_keeps_compressed_rows_and_compresses_the_others_if_the_setting_is_on(tmp_path, log, is_on):
    entries = [log.entry(TEXT * (1 + number % 60)) for number in range(200)]
    with opened(tmp_path, is_on=not is_on) as directory:
        store = directory.store
        store.append_entries(1, [*entries, log.entry(b"Dornroeschen" * 9)])
        store.engine.commit_without_journal()
        store.truncate(1, 201)
        assert files_with(b"Dornroeschen", tmp_path)
        store.set_compression(is_on=is_on)

        run = store.engine.defragment()
        while not run.work():
            store.rewrite_entries(1, entries[50:52])
        store.commit()
        run.switch(NODE, [])

        assert_has(store, entries)
        assert all(forms(store.engine)[:200])
        assert store.engine.compression.is_on == is_on
    assert (tmp_path / "shard-0" / "data.mdb").stat().st_size < sum(len(each.data) for each in entries) / 4
    assert not files_with(b"Dornroeschen", tmp_path)


def test_pieces_that_shrink_to_under_half_a_page_share_pages_also_after_a_rewrite(tmp_path, log):
    entries = [log.entry(Random(1).randbytes(1700).ljust(PIECE_BYTES) * 14) for _ in range(10)]
    with opened(tmp_path, is_on=True) as directory:
        store, engine = directory.store, directory.engine
        store.append_entries(1, entries)
        assert engine._page_count(PIECES) < 0.6 * engine.count(PIECES)

        store.set_compression(is_on=False)
        store.rewrite_entries(1, entries)

        assert engine._page_count(PIECES) < 0.6 * engine.count(PIECES)


def test_a_rewrite_of_compressed_batches_takes_hardly_more_pages_of_the_log(tmp_path, log):
    entries = [log.entry(Random(1).randbytes(1700).ljust(PIECE_BYTES)) for _ in range(60)]
    with opened(tmp_path, is_on=True) as directory:
        directory.store.append_entries(1, entries)
        before = directory.engine._page_count(LOG)

        directory.store.rewrite_entries(1, entries[5:-5])

        assert directory.engine._page_count(LOG) <= 1.1 * before
        assert_has(directory.store, entries)


def test_any_flipped_bit_of_a_frame_is_found_or_changes_nothing(log):
    entry, coder = log.entry(TEXT * 3), Compression(PIECE_BYTES)
    (stored,) = encoded(entry.data)

    for bit in range(8 * len(stored)):
        if (data := coder.decode(LOG, with_flipped_bit(stored, bit))) != entry.data:
            with pytest.raises(DamagedError):
                Entry.decode(data)
        assert coder.decode(LOG, stored) == entry.data


@pytest.mark.parametrize("bit", [250, 0, 39, 41, -1], ids=["content", "magic", "header", "size", "trailer"])
@pytest.mark.parametrize("row", [1, 2, 4, 5], ids=["entry", "first piece", "last entry", "further piece"])
def test_a_flipped_bit_in_the_file_costs_one_entry_and_is_repaired(tmp_path, log, row, bit):
    entries = [log.entry(TEXT * count) for count in (3, 3, 130, 3, 3)]
    with opened(tmp_path, is_on=True) as directory:
        directory.store.append_entries(1, entries)
        directory.store.commit()
        before = stored_values(directory.engine)
    assert is_compressed(before[row])
    file = tmp_path / "shard-0" / "data.mdb"
    file.write_bytes(file.read_bytes().replace(before[row], with_flipped_bit(before[row], bit)))

    with opened(tmp_path, is_on=True) as directory:
        repair = Repair(directory.store, 1, "a flipped bit")
        for _ in range(10):
            repair.work()
            if repair.wanted:
                repair.received(repair.wanted, [each.data for each in entries[repair.wanted - 1 :]])

        assert (repair.phase, repair.repaired) == (RepairPhase.DONE, 1)
        assert stored_values(directory.engine) == before


def test_no_header_makes_a_frame_take_much_memory():
    coder, block = Compression(PIECE_BYTES), (128 << 13 | 2).to_bytes(3, "little") + b"x"  # 128 KiB of one byte
    frames = [MAGIC + bytes([header]) + b"\x7f" * size + block * 99 for header in range(256) for size in (1, 2, 4, 8)]

    tracemalloc.start()
    try:
        assert all(coder.decode(LOG, frame + TRAILER) == frame + TRAILER for frame in frames)
        assert tracemalloc.get_traced_memory()[1] < 1 << 20
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize("seed", PARSER_SEEDS)
def test_an_altered_frame_gives_bounded_bytes_and_no_exception(log, seed):
    chance, coder = Random(seed), Compression(PIECE_BYTES)
    for stored in encoded(*(log.entry(TEXT * count + chance.randbytes(count)).data for count in (1, 4, 40))):
        cut = [stored[:size] + TRAILER for size in range(20)]
        for value in (*cut, *(altered(stored[:-2], chance) + TRAILER for _ in range(300))):
            plain = coder.decode(LOG, value)

            assert plain_size(value) < 66_000
            assert plain is value or len(plain) == plain_size(value)
