"""Repositories with unreadable files and folders, a full disk, hidden files, or a file that is made to fill memory."""

import errno
import os
import tracemalloc
from pathlib import Path

import msgpack
import pytest
from permissions import forbidden
from simulator.disasters.memory_repository import MemoryRepository

from rewind_cluster.backups.directory import TEMPORARY_PREFIX
from rewind_cluster.backups.errors import (
    DamagedFileError,
    RepositoryError,
    RepositoryFullError,
    UnreadableFileError,
    UnreadableFolderError,
)
from rewind_cluster.backups.layout import MAGIC, Table, unpack
from rewind_cluster.backups.names import new_chain
from rewind_cluster.backups.urls import open_repository

OLD, NEW = (f"a/{new_chain(time_us, bytes)}/" for time_us in (1, 2))


@pytest.fixture
def failing(tmp_path: Path, monkeypatch):
    """Return a dictionary for the error numbers of paths. File modes would not do, because root ignores them."""
    numbers = {}

    def checked(function):
        def call(target, *arguments, **options):
            for path, number in numbers.items():
                if target == tmp_path / path:
                    raise OSError(number, os.strerror(number))
            return function(target, *arguments, **options)

        return call

    monkeypatch.setattr(os, "scandir", checked(os.scandir))
    monkeypatch.setattr(Path, "open", checked(Path.open))
    return numbers


@pytest.fixture
def directory(tmp_path: Path):
    return open_repository(str(tmp_path))


@pytest.fixture(params=["memory", "directory"])
def repository(request, directory, failing):
    repository = directory
    if request.param == "memory":
        repository = MemoryRepository()
        repository.unreadable = failing
    for folder in (OLD, NEW):
        repository.write(f"{folder}x", b"x")
    return repository


def test_an_io_error_of_one_file_is_damage(repository, failing):
    failing[f"{OLD}x"] = errno.EIO

    with pytest.raises(UnreadableFileError, match="x cannot be read: Input/output error"):
        repository.read(f"{OLD}x", 0, 1)


@pytest.mark.parametrize("numbers", [{"x": errno.EIO, "": errno.EIO}, {"x": errno.EMFILE}], ids=["mount", "process"])
def test_a_failure_of_the_mount_or_the_process_is_no_damage(directory, failing, numbers):
    failing |= numbers

    with pytest.raises(RepositoryError):
        directory.read("x", 0, 1)


def test_an_unreadable_folder_is_skipped_if_foreign_and_otherwise_named(repository, failing):
    for folder in ("#recycle/", "a/@eaDir/", "b/", OLD):
        repository.write(f"{folder}x", b"x")
        failing[folder] = errno.EACCES
    errors = []

    assert repository.list_files(on_unreadable=errors.append) == [(f"{NEW}x", 1)]
    assert sorted(error.folder for error in errors) == [OLD, "b/"]
    with pytest.raises(UnreadableFolderError, match=f"cannot list {OLD}: Permission denied"):
        repository.list_files("a")
    with pytest.raises(UnreadableFolderError, match="cannot list b/"):
        repository.list_files("b", on_unreadable=errors.append)


def test_a_link_to_a_file_out_of_reach_is_not_passed_over(directory, tmp_path: Path, tmp_path_factory):
    directory.write(f"{NEW}x", MAGIC)
    (target := tmp_path_factory.mktemp("archive") / "y").write_bytes(MAGIC)
    for name in ("y", ".y"):
        (tmp_path / NEW / name).symlink_to(target)

    with forbidden(target.parent):
        assert [each.path for each in directory.hidden_files()] == [f"{NEW}.y"]
        with pytest.raises(UnreadableFolderError, match="Permission denied"):
            directory.list_files()


def test_a_loop_of_links_does_not_break_a_listing(directory, tmp_path: Path):
    directory.write(f"{NEW}x", b"x")
    for path in ("my link", f"{NEW}link"):
        (tmp_path / path).symlink_to(tmp_path / path)

    assert (directory.list_files(), directory.hidden_files()) == ([(f"{NEW}x", 1)], [])


@pytest.mark.parametrize("number", [errno.ENOSPC, errno.EDQUOT])
def test_a_full_disk_or_quota_has_its_own_error(directory, monkeypatch, number):
    def fail(_):
        raise OSError(number, os.strerror(number))

    monkeypatch.setattr(os, "fsync", fail)

    with pytest.raises(RepositoryFullError):
        directory.write(f"{NEW}x", b"x")


def test_hidden_files_are_temporary_files_and_unlisted_copies(directory, failing):
    temporary, copies = f"{OLD}{TEMPORARY_PREFIX}1", [f"#recycle/{OLD}x", ".snapshot/x", f"{OLD}.nfs01"]
    for path in (f"{OLD}x", temporary, *copies):
        directory.write(path, MAGIC)
    directory.write(".DS_Store", b"another program's")

    found = {file.path: file.is_temporary for file in directory.hidden_files()}

    assert found == {temporary: True} | dict.fromkeys(copies, False)
    failing["#recycle"] = errno.EACCES
    with pytest.raises(RepositoryError, match="#recycle"):
        directory.hidden_files()


@pytest.mark.parametrize("field", range(3), ids=Table.__struct_fields__)
def test_an_oversized_table_is_refused_before_it_is_built(field):
    table = [[], [], b""]
    table[field] = ([[0] * 7] * 100_000, [[]] * 100_000, bytes(5_000_000))[field]
    packed = msgpack.packb(table)

    tracemalloc.start()
    try:
        with pytest.raises(DamagedFileError, match="its table is invalid"):
            unpack("x", "table", packed, Table)
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()

    assert peak_bytes < 1_000_000
