"""A log that is read in batches from the map, against LMDB's own scan, after a flipped bit in a real file."""

import faulthandler
import multiprocessing
import os
from collections import Counter
from random import Random
from struct import unpack_from
from unittest.mock import patch

import pytest
from long_runs import scaled

from rewind_cluster.entry import NO_DIGEST, RECORDS, Entry
from rewind_cluster.errors import DamagedError
from rewind_node.storage.base.errors import StorageFailedError
from rewind_node.storage.engine import file_pages, lmdb_reader
from rewind_node.storage.engine.lmdb_engine import LmdbEngine
from rewind_node.storage.engine.lmdb_pages import BRANCH, LEAF, PAGE_HEAD, PAGE_HEADER_BYTES
from rewind_node.storage.log.store import NodeStore

PAGE_BYTES = os.sysconf("SC_PAGE_SIZE")
ENTRIES = 600
CRASHED, DAMAGED, INTACT, WRONG = OUTCOMES = "crashed", "damaged", "intact", "wrong"


def write_logs(path, random):
    """Write two logs whose pages alternate, and return the entries of the first."""
    engine, written = LmdbEngine.open(path), []
    store = NodeStore(engine)
    for partition in 1, 2:
        store.create_partition(partition)
    for index in range(1, ENTRIES + 1):
        body = b"first log" + random.randbytes(random.choice([20, 400] * 100 + [9000]))
        written.append(Entry.build(RECORDS, 1, index, index, NO_DIGEST, body))
        store.append_entries(1, written[-1:])
        store.append_entries(2, [Entry.build(RECORDS, 1, index, index, NO_DIGEST, bytes(300))])
    engine.commit_without_journal()
    root = engine._committed_root("log:1")
    engine.close()
    return [each.data for each in written], root


def place_in(file, page, random):
    """Return a byte of a page's header, of its offsets, or of the head, the key or the value of one of its rows."""
    start = page * PAGE_BYTES
    row = random.randrange((PAGE_HEAD.unpack_from(file, start)[1] - PAGE_HEADER_BYTES) // 2)
    offset_at = start + PAGE_HEADER_BYTES + 2 * row
    row_at = start + unpack_from("<H", file, offset_at)[0]
    first, size = random.choice(
        [(start, 16), (start + 10, 6), (offset_at, 2), (row_at, 8), (row_at + 8, 8), (row_at + 16, 99)]
    )
    return min(first + random.randrange(size), start + PAGE_BYTES - 1)


def read_log(path, expected, *, in_batches):
    """Exit with the number of the outcome. Some flips crash LMDB, so this runs in a process of its own."""
    faulthandler.disable()
    try:
        engine = LmdbEngine.open(path)
        with patch.object(engine, "numbered_values", engine.numbered_values if in_batches else lambda *_: []):
            found = [Entry.decode(each).data for each in NodeStore(engine).scan_entries(1, 1, ENTRIES)]
    except DamagedError, StorageFailedError:
        os._exit(10 + OUTCOMES.index(DAMAGED))
    os._exit(10 + OUTCOMES.index(INTACT if found == expected else WRONG))


def outcome_of(*arguments, **options):
    process = multiprocessing.get_context("fork").Process(target=read_log, args=arguments, kwargs=options)
    process.start()
    process.join()
    return CRASHED if process.exitcode < 0 else OUTCOMES[process.exitcode - 10]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(scaled(2)))
def test_batches_find_each_flipped_bit_that_a_scan_finds(native, monkeypatch, tmp_path, seed):
    monkeypatch.setattr(file_pages, "NATIVE", native)
    monkeypatch.setattr(lmdb_reader, "NATIVE", native)
    random, outcomes = Random(seed), Counter()
    (expected, root), data_file = write_logs(tmp_path, random), tmp_path / lmdb_reader.DATA_FILE
    intact = data_file.read_bytes()
    pages = [intact[start : start + PAGE_BYTES] for start in range(0, len(intact), PAGE_BYTES)]
    leaves = [
        number for number, page in enumerate(pages) if PAGE_HEAD.unpack_from(page)[0] == LEAF and b"first log" in page
    ]
    assert PAGE_HEAD.unpack_from(pages[root])[0] == BRANCH

    for page in random.choices(leaves, k=130) + [root] * 20:
        flipped, place = bytearray(intact), place_in(intact, page, random)
        flipped[place] ^= 1 << random.randrange(8)
        data_file.write_bytes(flipped)
        scanned, batched = (outcome_of(tmp_path, expected, in_batches=each) for each in (False, True))

        assert WRONG not in (scanned, batched), place
        # Only a search meets a key of a branch page, and batches begin searches at more places than a scan.
        assert batched == scanned or (scanned, batched) in [(INTACT, DAMAGED), (CRASHED, DAMAGED)], place
        outcomes[batched] += 1

    assert outcomes[DAMAGED] > outcomes[INTACT] > 0
