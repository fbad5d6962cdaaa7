"""Repositories in memory and in a directory. `tests/processes/backups/` has the tests with an S3 server."""

import os
import stat
from pathlib import Path

import pytest
from simulator.disasters.memory_repository import MemoryRepository

from rewind_cluster.backups.directory import TEMPORARY_PREFIX
from rewind_cluster.backups.errors import MissingFileError, RepositoryError
from rewind_cluster.backups.urls import open_repository
from rewind_cluster.errors import InvalidArgumentError


@pytest.fixture(params=["memory", "directory"])
def repository(request, tmp_path: Path):
    return MemoryRepository() if request.param == "memory" else open_repository(str(tmp_path))


def test_a_listing_is_sorted_and_limited_to_a_folder_and_a_start(repository):
    paths = ["a/1/x", "a/1/y", "a/2/x", "ab/1/x", "b/1/x"]
    for path in reversed(paths):
        repository.write(path, path.encode())

    assert repository.list_files() == [(path, len(path)) for path in paths]
    assert [file.path for file in repository.list_files("a")] == paths[:3]
    assert [file.path for file in repository.list_files("a/", after="a/1/x")] == paths[1:3]
    assert repository.list_files("c") == []


def test_a_range_ends_with_the_file(repository):
    repository.write("a/1/x", b"0123456789")

    assert [repository.read("a/1/x", start, end) for start, end in ((2, 5), (8, 99), (10, 99))] == [b"234", b"89", b""]


def test_a_deleted_file_is_missing_and_can_be_deleted_again(repository):
    repository.write("a/1/x", b"")

    repository.delete("a/1/x")
    repository.delete("a/1/x")

    assert repository.list_files() == []
    with pytest.raises(MissingFileError, match="a/1/x is missing"):
        repository.read("a/1/x", 0, 1)


def test_a_directory_that_has_vanished_is_unreachable_and_is_not_created(tmp_path: Path):
    root = tmp_path / "mount"
    root.mkdir()
    repository = open_repository(str(root))
    root.rmdir()

    for call in (repository.list_files, lambda: repository.read("a/1/x", 0, 1), lambda: repository.write("a/1/x", b"")):
        with pytest.raises(RepositoryError, match="not an existing directory"):
            call()
    assert not root.exists()


def test_a_file_is_synced_before_it_is_listed_and_its_directories_after(tmp_path: Path, monkeypatch):
    repository, synced = open_repository(str(tmp_path)), []
    monkeypatch.setattr(
        os, "fsync", lambda file: synced.append((stat.S_ISDIR(os.fstat(file).st_mode), len(repository.list_files())))
    )

    repository.write("a/1/x", b"data")

    assert synced == [(False, 0), (True, 1), (True, 1), (True, 1)]


def test_a_failed_write_leaves_nothing(tmp_path: Path, monkeypatch):
    def full_disk(_):
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(os, "fsync", full_disk)

    with pytest.raises(RepositoryError, match="cannot write a/1/x: No space left"):
        open_repository(str(tmp_path)).write("a/1/x", b"data")
    assert list((tmp_path / "a/1").iterdir()) == []


def test_a_new_chain_deletes_the_old_folders_that_hold_only_temporary_files(tmp_path: Path):
    for path in (f"a/killed/{TEMPORARY_PREFIX}1", f"a/writing/{TEMPORARY_PREFIX}1", "a/complete/file"):
        (tmp_path / path).parent.mkdir(parents=True)
        (tmp_path / path).touch()
    for path in (*tmp_path.glob("a/killed/*"), tmp_path / "a/killed", tmp_path / "a/complete"):
        os.utime(path, (0, 0))

    open_repository(str(tmp_path)).write("a/new/file", b"")

    assert sorted(folder.name for folder in tmp_path.glob("a/*")) == ["complete", "new", "writing"]


def test_only_old_temporary_files_are_deleted(tmp_path: Path):
    (tmp_path / "a/1").mkdir(parents=True)
    old, recent = (tmp_path / "a/1" / f"{TEMPORARY_PREFIX}{age}" for age in ("old", "recent"))
    old.touch()
    recent.touch()
    os.utime(old, (0, 0))
    repository = open_repository(str(tmp_path))

    repository.write("a/1/x", b"")

    assert (old.exists(), recent.exists(), repository.list_files()) == (False, True, [("a/1/x", 0)])


@pytest.mark.parametrize("url", ["", "gs://bucket/prefix", "s3://user:hidden@bucket/prefix"])
def test_an_invalid_url_is_refused_without_repeating_it(url):
    with pytest.raises(InvalidArgumentError) as raised:
        open_repository(url)

    assert "hidden" not in str(raised.value)


@pytest.mark.parametrize(("is_older", "modes"), [(False, [0o750, 0o750, 0o640]), (True, [0o755, 0o755, 0o644])])
def test_other_users_can_read_a_backup_only_in_a_cluster_s_folder_that_was_open(tmp_path: Path, is_older, modes):
    previous = os.umask(0o022)
    try:
        if is_older:
            (tmp_path / "a").mkdir()
        open_repository(str(tmp_path)).write("a/1/x", b"")
    finally:
        os.umask(previous)

    assert [stat.S_IMODE((tmp_path / path).stat().st_mode) for path in ("a", "a/1", "a/1/x")] == modes


@pytest.mark.root
def test_a_file_that_root_adds_to_a_chain_belongs_to_the_chain_s_owner(tmp_path: Path):
    (chain := tmp_path / "a/1").mkdir(parents=True)
    os.chown(chain, 1001, 1002)

    open_repository(str(tmp_path)).write("a/1/x", b"")

    assert ((chain / "x").stat().st_uid, (chain / "x").stat().st_gid) == (1001, 1002)
