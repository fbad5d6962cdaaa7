"""A path that a command may not look at never counts as absent."""

import duckdb
import pytest
from permissions import forbidden
from real_nodes.keyed_cluster import command

import rewind
from rewind import NewEvent


@pytest.fixture
def store(fresh_memory):
    with rewind.connect(fresh_memory.url) as store:
        yield store


@pytest.fixture
def run(fresh_memory):
    return lambda *words: command("--servers", fresh_memory.url, *words)


def streams(store):
    return sorted(event.stream for event in store.read_all())


@pytest.mark.parametrize("pattern", ["*/2026/*.jsonl", "*/2026/**", "*/2026/a.jsonl", "**/*.jsonl"])
def test_an_import_with_wildcards_does_not_pass_over_a_folder(run, store, tmp_path, pattern):
    for region in ("asia", "europe"):
        (folder := tmp_path / region / "2026").mkdir(parents=True)
        (folder / "a.jsonl").write_text(f'{{"stream":"{region}","type":"Placed","data":{{}}}}\n')

    with forbidden(tmp_path / "asia"):
        refused = run("import", tmp_path / pattern)

    assert (refused.code != 0, "asia" in refused.err, "Permission denied" in refused.err) == (True, True, True)
    assert streams(store) == []
    assert (run("import", tmp_path / pattern).code, streams(store)) == (0, ["asia", "europe"])


@pytest.mark.parametrize("log", ["metadata/1.metadata.json", "_delta_log/0.json"])
def test_a_table_whose_log_cannot_be_read_is_not_imported_with_its_deleted_rows(run, store, tmp_path, log):
    for name in (log, "data/a.parquet"):
        (tmp_path / name).parent.mkdir()
    (tmp_path / log).touch()
    duckdb.sql("select 'a' as stream, 'T' as type, 1 as version").write_parquet(str(tmp_path / "data/a.parquet"))

    with forbidden((tmp_path / log).parent):
        refused = run("import", tmp_path / "data")
        assert ("Permission denied; allow that, or name the files" in refused.err, streams(store)) == (True, [])
        assert (run("import", tmp_path / "data/a.parquet").code, streams(store)) == (0, ["a"])


def test_a_parquet_copy_is_not_continued_without_a_day_that_is_out_of_reach(run, store, tmp_path):
    copy, archive = tmp_path / "copy", tmp_path / "archive"
    store.append("s", NewEvent("Said", b'"secret"'))
    assert run("export", "--parquet", copy).code == 0
    (day,) = copy.glob("day=*")
    archive.mkdir()
    day.symlink_to(day.rename(archive / day.name))
    store.erase("s", rewind.ALL)

    with forbidden(archive):
        refused = run("export", "--parquet", copy)

    assert (refused.code, day.name in refused.err, "Permission denied" in refused.err) == (1, True, True)


def test_a_parquet_copy_that_cannot_be_listed_is_not_taken_for_a_new_one(run, store, tmp_path, monkeypatch):
    store.append("s", NewEvent("Said", b"1"))
    assert run("export", "--parquet", tmp_path).code == 0
    # Windows cannot sync a directory, which here would fail as well.
    monkeypatch.setattr("rewind.cli.sql.parquet.sync_directory", lambda _: None)

    with forbidden(tmp_path, 0o300):
        refused = run("export", "--parquet", tmp_path)

    assert (refused.code, "Permission denied" in refused.err) == (1, True)
