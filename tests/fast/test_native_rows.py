"""The native reader of LMDB's file against LMDB itself: after any changes, and on cut and altered files."""

from contextlib import suppress
from random import Random
from unittest.mock import patch

import pytest
from node_storage.engines import wait_until_unmapped

from rewind_cluster.entry import NO_DIGEST, RECORDS, Entry
from rewind_cluster.errors import DamagedError
from rewind_node.storage.base.layout import U64, log_table
from rewind_node.storage.engine import file_pages
from rewind_node.storage.engine.lmdb_engine import LmdbEngine
from rewind_node.storage.engine.lmdb_reader import DATA_FILE
from rewind_node.storage.log.store import NodeStore

SIZES = (0, 30, 300, 300, 1500, 1500, 4080)
ROW_COUNT = 400


def key_of(number):
    return b"%06d" % number + b"k" * (number % 7 * 40)  # Long keys make the tree three levels deep.


def rows_of(random, numbers, sizes=SIZES):
    return [(key_of(number), random.randbytes(random.choice(sizes))) for number in numbers]


ROWS = rows_of(Random(0), range(2, 2 * ROW_COUNT, 2))


@pytest.fixture
def engine(tmp_path, native, monkeypatch):
    monkeypatch.setattr(file_pages, "NATIVE", native)
    monkeypatch.setattr("rewind_node.storage.engine.lmdb_reader.NATIVE", native)
    monkeypatch.setattr(file_pages.FilePages, "major_faults", lambda _: 0)  # So no attempt waits.
    engine = LmdbEngine.open(tmp_path, map_bytes=1 << 16)
    engine.keep_journal(1 << 16)
    engine.create_table("t")
    engine.append("t", ROWS)
    engine.commit_without_journal()
    engine.cache.enable()
    yield engine
    engine.close()


def by_attempt(engine, key):
    def read():
        with engine.getter("t") as get:
            return get(key), list(engine.iterate_values("t", key, 5)), engine.floor("t", key)

    return engine.cache.attempt("owner", read)


def by_lmdb(engine, key):
    return engine.get("t", key), engine.values("t", key, 5), engine.floor("t", key)


def change(engine, random):
    """Make a random change, and return the number of a key near it."""
    last = int(engine.last("t")[0][:6])
    at = random.choice((last - 3, random.randrange(last)))
    after, _ = engine.floor("t", key_of(at)) or (b"", b"")
    rows = rows_of(random, random.sample(range(at, at + 6), 3), (*SIZES, 9000))
    match random.randrange(12):
        case 0 | 1 | 2:
            engine.put("t", rows)
        case 3:
            engine.delete("t", [key for key, _ in rows])
        case 4:
            engine.delete_range("t", key_of(at), key_of(at + 6), random.choice((None, 2)))
        case 5:
            engine.replace_run("t", after, 2, rows) if at % 2 else engine.delete_run("t", after, 2)
        case 6:
            with suppress(DamagedError), engine.atomically():  # LMDB commits the journal, and replays the rest.
                engine.put("t", rows)
                raise DamagedError("undone")
        case 7:
            engine.commit()
        case 8 | 9:
            engine.commit_without_journal()
        case _:
            engine.append("t", rows_of(random, range(last + 2, last + random.choice((3, 200)), 2)))
            return last
    return at


@pytest.mark.parametrize("seed", range(3))
def test_an_attempt_reads_what_lmdb_does_whatever_has_changed_since_its_last_commit(engine, seed):
    random, places = Random(seed), [0]

    for _ in range(200):
        places = [change(engine, random), *places[:3]]

        for key in [key_of(max(0, at + ahead)) for at in places for ahead in range(-2, 9)]:
            assert by_attempt(engine, key) == by_lmdb(engine, key)


@pytest.mark.slow
def test_committed_rows_need_no_lookup_in_lmdb_even_if_the_file_has_outgrown_its_map(engine):
    by_attempt(engine, ROWS[0][0])
    newer = rows_of(Random(1), range(2 * ROW_COUNT, 6 * ROW_COUNT))
    engine.append("t", newer)
    engine.commit_without_journal()
    engine.append("t", [(b"uncommitted", b"")])
    keys = [key for key, _ in ROWS + newer[:-5]]
    expected = [by_lmdb(engine, key) for key in keys]
    by_attempt(engine, keys[0])  # LMDB tells the new root.

    with patch.object(engine, "_cursor"), patch.object(engine, "_transaction", None):
        assert [by_attempt(engine, key) for key in keys] == expected


def test_a_search_between_two_changes_needs_no_lookup_in_lmdb(engine):
    engine.put("t", [ROWS[10]])
    engine.delete_range("t", ROWS[30][0], ROWS[40][0])

    with patch.object(engine, "_cursor", None):
        assert engine.cache.attempt("owner", engine.floor, "t", ROWS[20][0] + b"z") == ROWS[20]


def test_a_search_finds_a_row_that_was_appended_in_place_of_a_deleted_tail(engine):
    row = ROWS[19][0] + b"z", b"new"

    engine.delete_range("t", ROWS[20][0], b"z")
    engine.append("t", [row])

    assert engine.cache.attempt("owner", engine.floor, "t", row[0]) == row


def test_a_map_is_replaced_even_if_no_thread_can_start(engine):
    by_attempt(engine, ROWS[0][0])
    newer = rows_of(Random(1), range(2 * ROW_COUNT, 6 * ROW_COUNT))
    engine.append("t", newer)
    engine.commit_without_journal()

    with patch.object(file_pages.Thread, "start", side_effect=RuntimeError):
        assert engine.cache.pages.committed_floor("t", newer[-2][0]) == newer[-2]


def test_a_search_does_not_ask_for_the_pages_of_the_next_row(engine):
    cache, key = engine.cache, ROWS[20][0] + b"z"

    with patch.object(cache, "check") as check:
        assert cache.attempt("owner", engine.floor, "t", key) == ROWS[20]

    check.assert_called_once_with("t", key, reverse=True)


def test_a_file_grows_within_its_map(engine, native):
    by_attempt(engine, ROWS[0][0])
    newer = rows_of(Random(1), range(2 * ROW_COUNT, 2 * ROW_COUNT + 50))
    engine.append("t", newer)
    engine.commit_without_journal()

    with patch.object(native, "FileMap", side_effect=AssertionError):
        assert engine.cache.pages.committed_floor("t", newer[-2][0]) == newer[-2]


def test_a_map_lasts_as_long_as_its_reader(engine, tmp_path):
    pages, (key, value) = engine.cache.pages, ROWS[9]
    trees, root = pages.tree("t")

    pages.open(tmp_path / DATA_FILE, pages.page_bytes)
    wait_until_unmapped()

    assert trees.values(root, key, 1) == [value]


def test_without_address_space_for_the_map_lmdb_serves_the_rows(engine, native, monkeypatch):
    file_map, key = native.FileMap, ROWS[9][0]
    monkeypatch.setattr(native, "FileMap", lambda descriptor, _: file_map(descriptor, 1 << 62))

    assert by_attempt(engine, key) == by_lmdb(engine, key)
    assert engine.cache.pages.tree("t") == (None, 0)


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.slow
def test_a_cut_or_altered_file_gives_only_its_own_bytes_or_is_left_to_lmdb(engine, native, tmp_path, seed):
    random, root, size = Random(seed), engine._committed_root("t"), engine.cache.pages.page_bytes
    intact, outcomes = (tmp_path / DATA_FILE).read_bytes(), set()

    for _ in range(100):
        # The file ends with a copy of some page, where AddressSanitizer finds a read beyond it.
        count = random.choice((len(intact) // size, random.randrange(2, len(intact) // size)))
        file = bytearray(intact[: count * size] + intact[random.randrange(count) * size :][:size])
        file[-size : 8 - size] = count.to_bytes(8, "little")
        for _ in range(random.choice((1, 30, 1000))):
            page = random.choice((min(root, count), count, random.randrange(count)))
            file[page * size + random.randrange(random.choice((40, size)))] = random.randrange(256)
        trees = native.PageTrees(bytes(file), size)

        for key, value in random.sample(ROWS, 10):
            for start in root, count:
                trees.missing(start, key, 5, random.random() < 0.5)
                values, pair = trees.values(start, key, 2), trees.floor(start, key)
                assert all(len(each) < size and each in file for each in (*(values or ()), *(pair or ())))
                assert pair is None or pair[0] <= key
                outcomes.add(values and values[0] == value)

    assert outcomes == {None, True, False}


def stored_log(engine, random):
    """Return a store whose log has 400 indexes, with a few gaps and large entries."""
    store, index = NodeStore(engine), 0
    store.raise_format()
    store.set_compression(is_on=random.random() < 0.5)
    store.create_partition(1)
    while index < 400:
        first, index = index + 1, index + random.choice([1] * 150 + [3])
        entry = Entry.build(RECORDS, 1, index, index, NO_DIGEST, bytes(random.choice([9, 500] * 75 + [3992, 9000])))
        store.append_entries(1, [entry if first == index else entry.as_gap(first, NO_DIGEST, 999)])
    engine.commit_without_journal()
    return store


def reads_of(store, first, last, bytes_max):
    """Return what both kinds of scan find, and their errors."""
    found = []
    for read in (lambda: store.scan_entries(1, first, last), lambda: store.entries(1, first, last, bytes_max)):
        try:
            found.extend(read())
        except DamagedError as error:
            found.append(str(error))
    return found


@pytest.mark.parametrize("seed", range(6))
def test_batches_of_a_log_have_what_a_scan_finds_whichever_row_is_lost_or_stray(engine, seed):
    random, table = Random(seed), log_table(1)
    store = stored_log(engine, random)

    for key in [U64.pack(index) for index in random.sample(range(1, 400), 3)]:
        for _ in range(100):
            first = random.randint(1, 400)
            call = first, random.randint(first, 410), random.choice([1, 5000, 1 << 20])
            with patch.object(engine, "numbered_values", return_value=[]):
                expected = reads_of(store, *call)
            assert reads_of(store, *call) == expected
        random.choice([lambda key: engine.delete(table, [key]), lambda key: engine.put(table, [(key + b"x", b"")])])(
            key
        )
        if random.random() < 0.7:
            engine.commit_without_journal()


def test_most_small_entries_of_a_committed_log_come_in_batches(engine):
    store = NodeStore(engine)
    store.create_partition(1)
    store.append_entries(1, [Entry.build(RECORDS, 1, index, index, NO_DIGEST, b"body") for index in range(1, 201)])
    engine.commit_without_journal()

    assert [*map(len, store.scan_batches(1, 1, 200))] == [1, 7, 31, 63, 63, 34, 1]


@pytest.mark.parametrize("nodes_start", [0, 0xFFF0])
def test_a_page_whose_bounds_lmdb_refuses_is_left_to_it(engine, native, tmp_path, nodes_start):
    root, size = engine._committed_root("t"), engine.cache.pages.page_bytes
    file = bytearray((tmp_path / DATA_FILE).read_bytes())
    file[root * size + 14 : root * size + 16] = nodes_start.to_bytes(2, "little")

    assert native.PageTrees(bytes(file), size).values(root, ROWS[0][0], 2) is None
