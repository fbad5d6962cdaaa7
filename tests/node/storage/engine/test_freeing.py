"""Each database file that a node deletes is freed in slices, and closed only afterwards."""

import os
import shutil
import threading
from contextlib import closing

import pytest

from rewind_node.storage.base.disk_reserve import DiskReserve
from rewind_node.storage.data_directory import DataDirectory
from rewind_node.storage.engine import defrag, freeing

SLICE_BYTES = 64 << 10


@pytest.fixture
def directory(tmp_path, monkeypatch):
    monkeypatch.setattr(freeing, "SLICE_BYTES", SLICE_BYTES)
    monkeypatch.setattr(defrag, "COMMIT_BYTES", SLICE_BYTES)
    with closing(DataDirectory.open(tmp_path / "data")) as opened:
        opened.engine.create_table("a")
        opened.engine.append("a", [(b"%04d" % number, bytes(3000)) for number in range(200)])
        opened.engine.commit_without_journal()
        yield opened
    freeing.wait_until_freed()


def finished_copy(directory):
    run = directory.engine.defragment()
    while not run.work():
        pass
    return run


def left_at_a_start(directory, folder):
    """Return a file that a crash has left in a folder, and what starts the node."""
    directory.close()
    file = shutil.copytree(directory.path / "shard-0", directory.path / folder) / "data.mdb"
    return file, lambda: DataDirectory.open(directory.path).close()


def replaced(directory):
    run = finished_copy(directory)
    return directory.path / "shard-0/data.mdb", lambda: run.switch("a", [])


def abandoned(directory):
    return directory.path / "shard-0/defrag/data.mdb", finished_copy(directory).abandon


DELETIONS = {
    "replaced": replaced,
    "abandoned": abandoned,
    "interrupted": lambda directory: left_at_a_start(directory, "shard-0/defrag"),
    "discarded": lambda directory: left_at_a_start(directory, "shard-0.discarded"),
}


@pytest.mark.parametrize("kind", DELETIONS)
def test_a_deleted_file_is_shortened_in_slices_and_then_closed(directory, monkeypatch, kind):
    file, delete = DELETIONS[kind](directory)
    with file.open("rb") as observer:
        sizes = [os.fstat(observer.fileno()).st_size]
        monkeypatch.setattr(freeing, "sleep", lambda _: sizes.append(os.fstat(observer.fileno()).st_size))

        delete()
        freeing.wait_until_freed()

    steps = [before - after for before, after in zip(sizes, [*sizes[1:], 0], strict=True)]
    assert len(steps) > 5
    assert max(steps) <= 2 * SLICE_BYTES
    opened = map(os.path.realpath, (f"/proc/self/fd/{name}" for name in os.listdir("/proc/self/fd")))  # noqa: PTH208
    assert f"{file} (deleted)" not in opened


def test_a_replaced_file_with_a_hard_link_stays_whole(directory, tmp_path):
    file, delete = replaced(directory)
    (copy := tmp_path / "copy").hardlink_to(file)
    size = copy.stat().st_size

    delete()
    freeing.wait_until_freed()

    assert copy.stat().st_size >= size


def test_the_next_defragmentation_neither_waits_for_the_old_file_nor_lacks_its_room(directory, monkeypatch):
    (file, delete), may_go_on = replaced(directory), threading.Event()
    free_bytes = 2 * directory.reserve.reserve_bytes() + file.stat().st_size // 2
    monkeypatch.setattr(freeing, "sleep", lambda _: may_go_on.wait())
    delete()
    monkeypatch.setattr(DiskReserve, "free_bytes", lambda _: free_bytes)

    try:
        assert directory.engine.defragment().is_running
    finally:
        may_go_on.set()
