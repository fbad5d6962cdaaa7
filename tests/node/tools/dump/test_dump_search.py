"""`rewind-node dump --search`."""

import errno
import json
from contextlib import closing
from pathlib import Path
from random import Random

import pytest
from real_nodes.keyed_cluster import command

from rewind_cluster.entry import HEADER_BYTES
from rewind_node.cli import execute
from rewind_node.storage.base.layout import NODE
from rewind_node.storage.data_directory import DataDirectory
from rewind_node.storage.log.log_pieces import PIECE_BYTES, REST_BYTES
from rewind_node.tools.dump import search

WORD = "Dornröschen"
BODY = Random(1).randbytes(700).hex().encode() + WORD.encode()  # Its frame crosses a sector of the journal.


@pytest.fixture
def directory(tmp_path):
    with closing(DataDirectory.open(tmp_path / "data")) as opened:
        opened.store.create_partition(1)
        opened.store.set_compression(is_on=True)
        yield opened


def matches(path):
    result = command("dump", path, "--search", WORD, program=execute)
    *lines, totals = map(json.loads, result.out.splitlines())
    assert (result.code, totals["kind"], totals["matches"]) == (1 if lines else 0, "searched", len(lines))
    return [(Path(line["file"]).name, line["compressed"]) for line in lines]


def test_a_compressed_text_is_found_in_the_journal_and_in_free_pages_until_a_defragmentation(directory, log):
    store = directory.store
    store.append_entries(1, [log.entry(BODY)])
    store.commit()
    assert matches(directory.path) == [("journal", True)]

    store.engine.commit_without_journal()
    store.truncate(1, 1)
    store.engine.commit_without_journal()
    assert set(matches(directory.path)) == {("data.mdb", True), ("journal", True)}

    run = store.engine.defragment()
    while not run.work():
        pass
    run.switch(NODE, [])
    assert matches(directory.path) == []


@pytest.mark.parametrize("before_end", [3, 0, 300])
def test_a_match_at_the_end_of_a_chunk_counts_once_also_behind_a_link(directory, tmp_path, monkeypatch, before_end):
    monkeypatch.setattr(search, "CHUNK_BYTES", 4096)
    ((_, frame),) = directory.engine.compression.encode("log:1", [(b"", BODY)])
    (tmp_path / "shard-0.defrag").mkdir()
    (tmp_path / "volume").mkdir()
    (tmp_path / "shard-0").symlink_to("volume")
    (tmp_path / "shard-0" / "data.mdb").write_bytes(bytes(4096 - before_end) + WORD.encode())
    (tmp_path / "shard-0.defrag" / "framed").write_bytes(bytes(4096 - before_end) + frame + frame[:99])

    assert matches(tmp_path) == [("data.mdb", False), ("framed", True)]


def test_a_search_that_could_miss_something_fails(directory, tmp_path, monkeypatch):
    def refusal(path, text):
        result = command("dump", path, "--search", text, program=execute)
        assert (result.code > 1, result.out) == (True, "")
        return result.err

    def unreadable(file):
        raise OSError(errno.EIO, "Input/output error", file)

    assert "holds no data of a node" in refusal(tmp_path, WORD)
    (tmp_path / "shard-0").mkdir()
    assert "its volume is mounted" in refusal(tmp_path, WORD)
    assert all("1 to 1024 bytes" in refusal(directory.path, text) for text in ("", "x" * 1025))
    monkeypatch.setattr(search, "contents", unreadable)
    assert "data.mdb cannot be read" in refusal(directory.path, WORD)


ADDRESS = b"ada.lovelace@example.com"


def count_matches(path, text=ADDRESS):
    return search.search(path, text, lambda _: None)


@pytest.mark.parametrize("is_compressed", [False, True])
@pytest.mark.parametrize("in_journal", [False, True])
@pytest.mark.parametrize(
    ("boundary", "rest_bytes"),
    [(PIECE_BYTES, 30), (PIECE_BYTES, 9000), (PIECE_BYTES + REST_BYTES, 300), (PIECE_BYTES + REST_BYTES, 3000)],
)
def test_a_text_that_is_cut_between_pieces_is_found_wherever_the_cut_is(
    directory, log, boundary, rest_bytes, in_journal, is_compressed
):
    store = directory.store
    store.set_compression(is_on=is_compressed)
    texts = [b"%02d" % length + ADDRESS + b"%02d" % length for length in range(1, len(ADDRESS) + 4)]
    for length, text in enumerate(texts, 1):
        entry = log.entry(b"-" * (boundary - HEADER_BYTES - length) + text + b"-" * rest_bytes)
        assert entry.data[boundary - length : boundary] == text[:length]
        store.append_entries(1, [entry])
        store.commit() if in_journal else store.engine.commit_without_journal()

    assert [text for text in texts if not count_matches(directory.path, text)] == []


def test_parts_of_a_text_in_pieces_that_do_not_follow_each_other_are_no_match(directory, log):
    store, filler = directory.store, b"-" * (PIECE_BYTES - HEADER_BYTES - 12)
    store.set_compression(is_on=False)
    bodies = [filler + ADDRESS[:12] + b"@example.org", filler + b"somebodyelse" + ADDRESS[12:]]
    store.append_entries(1, [log.entry(body) for body in bodies])
    store.engine.commit_without_journal()

    assert (count_matches(directory.path), count_matches(directory.path, ADDRESS[:12] + b"@example.org")) == (0, 1)


def test_parts_of_a_text_in_further_pieces_of_two_partitions_are_no_match(directory, log):
    store, filler = directory.store, b"-" * (PIECE_BYTES + REST_BYTES - HEADER_BYTES - 12)
    store.set_compression(is_on=False)
    store.create_partition(2)
    store.append_entries(1, [log.entry(filler + ADDRESS[:12] + b"@example.org")])
    store.append_entries(2, [type(log)().entry(filler + b"somebodyelse" + ADDRESS[12:])])
    store.engine.commit_without_journal()

    assert (count_matches(directory.path), count_matches(directory.path, ADDRESS[:12] + b"@example.org")) == (0, 1)


def test_a_text_is_found_in_the_new_file_if_the_old_one_is_cut_short_during_the_search(directory, monkeypatch):
    file, contents = directory.path / "shard-0/data.mdb", search.contents
    (new := directory.path / "new").write_bytes(WORD.encode())

    def replace_while_reading(path):
        if path == file and new.exists():
            new.rename(file)
            return []
        return contents(path)

    monkeypatch.setattr(search, "contents", replace_while_reading)

    assert count_matches(directory.path, WORD.encode()) == 1
