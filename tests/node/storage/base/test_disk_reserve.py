"""The disk reserve: free space that appends may not use."""

import os
from pathlib import Path
from types import SimpleNamespace

import pytest

from rewind_node.storage.base.disk_reserve import DiskReserve
from rewind_node.storage.data_directory import DataDirectory

MIB = 1 << 20


@pytest.mark.parametrize(
    ("size", "reserve"),
    [(64 * MIB, 8 * MIB), (160 * MIB, 8 * MIB), (1000 * MIB, 50 * MIB), (5120 * MIB, 256 * MIB), (1 << 42, 256 * MIB)],
)
def test_the_reserve_is_a_twentieth_within_its_bounds(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, size: int, reserve: int
) -> None:
    monkeypatch.setattr(os, "statvfs", lambda _: SimpleNamespace(f_blocks=size // 4096, f_bavail=0, f_frsize=4096))

    assert DiskReserve(tmp_path).reserve_bytes() == reserve


@pytest.mark.parametrize(("free", "breached"), [(8 * MIB, False), (8 * MIB - 4096, True), (0, True)])
def test_the_reserve_is_breached_below_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, free: int, breached: bool
) -> None:
    status = SimpleNamespace(f_blocks=64 * MIB // 4096, f_bavail=free // 4096, f_frsize=4096)
    monkeypatch.setattr(os, "statvfs", lambda _: status)

    assert DiskReserve(tmp_path).measure().is_breached is breached


def test_free_space_is_that_of_the_directory_s_file_system(tmp_path: Path) -> None:
    assert 0 < DiskReserve(tmp_path).free_bytes() < 1 << 60


@pytest.mark.parametrize(("free", "counted"), [(MIB, 21 * MIB), (MIB - 4096, MIB - 4096)])
def test_free_pages_count_unless_the_file_could_not_grow_any_more(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, free: int, counted: int
) -> None:
    status = SimpleNamespace(f_blocks=64 * MIB // 4096, f_bavail=free // 4096, f_frsize=4096)
    monkeypatch.setattr(os, "statvfs", lambda _: status)

    assert DiskReserve(tmp_path, lambda: 20 * MIB).free_bytes() == counted


def test_deleted_rows_end_a_breach_until_their_pages_are_used_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    status = SimpleNamespace(f_blocks=64 * MIB // 4096, f_bavail=6 * MIB // 4096, f_frsize=4096)
    monkeypatch.setattr(os, "statvfs", lambda _: status)
    directory = DataDirectory.open(tmp_path)
    engine, rows = directory.store.engine, [(b"%04d" % number, bytes(4000)) for number in range(1024)]
    engine.create_table("old")
    engine.put("old", rows)
    engine.commit()
    assert directory.reserve.measure().is_breached

    for _ in range(4):
        engine.delete_range("old", b"0", b"9", 300)
        engine.commit_without_journal()
    engine.create_table("new")  # not yet committed when the pages are counted
    size = directory.store_bytes()

    assert directory.reserve.free_bytes() == pytest.approx(10 * MIB, abs=MIB // 4)

    engine.put("new", rows[:800])
    engine.commit()

    assert directory.reserve.measure().is_breached
    assert directory.store_bytes() < size + MIB // 4
    directory.close()
