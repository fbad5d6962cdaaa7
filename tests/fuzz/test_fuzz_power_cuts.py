"""Power cuts between any two writes of an engine with a journal (write-ahead log): exactly the commits survive.

After each step of the journal and each LMDB commit, the test copies the files as a disk might hold them: each sector
that was written but not synced has either its old or its new content. The copy must contain the last acknowledged
commit or the one in flight. Sometimes the power cut is real, and a new engine continues on such files, with its
recovery checked in the same way. LMDB's files are copied only between its commits; LMDB handles a cut during one.
"""

import os
import random
import shutil
from pathlib import Path
from typing import Any

import pytest
from long_runs import scaled

from rewind_cluster.fast import NATIVE, PAIRS
from rewind_node.storage.engine.journal import SECTOR_BYTES, SECTOR_MARKERS, Journal
from rewind_node.storage.engine.lmdb_engine import LmdbEngine
from rewind_node.tools.dump.offline_reader import open_offline

SEEDS = range(scaled(8))
COMMITS = 100
JOURNAL_BYTES = 6 << 10  # fills after a few commits, so that this case is frequent
MAP_BYTES = 1 << 17
TABLES = ("a", "b")

Content = dict[str, dict[bytes, bytes]]


def nothing() -> None:
    """Skip the check of a step."""


class PowerCutError(BaseException):
    """A power cut. It is a `BaseException`, so that the engine cannot handle it."""


class Disk:
    """The `os` that the journal sees; `step` is called after each call that changes something."""

    def __init__(self, draw: random.Random) -> None:
        self.step = nothing
        self._draw = draw
        self._synced = b""
        self._written = b""

    def __getattr__(self, name: str) -> Any:
        return getattr(os, name)

    def ftruncate(self, descriptor: int, size: int) -> None:
        os.ftruncate(descriptor, size)
        self._written = os.pread(descriptor, size, 0)
        self.step()

    def pwrite(self, descriptor: int, data: bytes, place: int) -> int:
        size = os.pwrite(descriptor, data, place)
        self._written = self._written[:place] + bytes(data) + self._written[place + size :]
        self.step()
        return size

    def fdatasync(self, descriptor: int) -> None:
        os.fdatasync(descriptor)
        self._synced = self._written
        self.step()

    def fsync(self, descriptor: int) -> None:
        os.fsync(descriptor)
        self._synced = self._written
        self.step()

    def after_a_power_cut(self) -> bytes:
        """Return one possible content of the journal after a power cut."""
        synced = self._synced.ljust(len(self._written), b"\x00")[: len(self._written)]
        places = range(0, len(self._written), SECTOR_BYTES)
        sides = self._draw.choice([(synced,), (self._written,), (synced, self._written)])
        return b"".join(self._draw.choice(sides)[place : place + SECTOR_BYTES] for place in places)


class Machine:
    """An engine under random use, and the contents that it may have after a power cut."""

    def __init__(self, path: Path, seed: int, disk: Disk) -> None:
        self.draw = random.Random(seed)
        self.checks = self.cuts = self._starts = 0
        self._path = path
        self._disk = disk
        self._allowed: list[Content] = [{}]
        self._cut_due = False
        disk.step = self.step
        self.start()

    def start(self) -> None:
        """Open the engine on the present files."""
        self._directory = self._path / f"start-{self._starts}"
        self._directory.mkdir(exist_ok=True)
        while True:
            try:
                self.engine = LmdbEngine.open(self._directory, map_bytes=MAP_BYTES)
                self.engine.keep_journal(JOURNAL_BYTES)
                break
            except PowerCutError:
                self._replace_files()
        self.content = content_of(self.engine)
        assert self.content in self._allowed
        self._allowed = [self.content]

    def commit(self) -> None:
        """Change something and commit it, in the middle of which the power may be cut."""
        try:
            self._change()
            self._allowed.append(self.content)
            self._cut_due = self.draw.random() < 0.1
            self.engine.commit()
            self._allowed = [self.content]
        except PowerCutError:
            self._replace_files()
            self.engine._environment.close()
            self.start()

    def stop_and_start(self) -> None:
        """Shut down cleanly with uncommitted changes, possibly interrupted by a power cut, and restart."""
        self._change()
        self._cut_due = self.draw.random() < 0.5
        try:
            self.engine.close()
        except PowerCutError:
            self._replace_files()
            self.engine._environment.close()
        self.start()

    def step(self) -> None:
        """Check what a power cut would leave now, and sometimes cut the power."""
        survivor = self._path / "survivor"
        self._take_files(survivor)
        self._disk.step = nothing
        for opening in (open_offline, LmdbEngine.open) if self.draw.random() < 0.1 else (open_offline,):
            found = opening(survivor)
            assert content_of(found) in self._allowed
            found.close()
        self._disk.step = self.step
        shutil.rmtree(survivor)
        self.checks += 1
        if self._cut_due and self.draw.random() < 0.3:
            self._cut_due = False
            self.cuts += 1
            raise PowerCutError

    def _take_files(self, survivor: Path) -> None:
        survivor.mkdir()
        shutil.copy(self._directory / "data.mdb", survivor)
        (survivor / "journal").write_bytes(self._disk.after_a_power_cut())

    def _replace_files(self) -> None:
        """Abandon the engine, and continue with the files that a power cut leaves."""
        self._starts += 1
        directory = self._path / f"start-{self._starts}"
        self._take_files(directory)
        self._directory = directory

    def _change(self) -> None:
        draw, engine = self.draw, self.engine
        self.content = {table: dict(rows) for table, rows in self.content.items()}
        for _ in range(draw.randint(1, 4)):
            table = draw.choice(TABLES)
            engine.create_table(table)
            rows = self.content.setdefault(table, {})
            keys = sorted(rows)
            match draw.randrange(5):
                case 0 if keys:
                    start, stop = sorted(draw.choices(keys, k=2))
                    engine.delete_range(table, start, stop, 3)
                    doomed = [key for key in keys if start <= key < stop][:3]
                case 1 if keys:
                    after = draw.choice(keys)
                    engine.delete_run(table, after, 2)
                    doomed = [key for key in keys if key > after][:2]
                case _:
                    size = draw.choice((5, 5, 5, 5, 5, 5, 400, 400, 2000, 7000))
                    items = [(draw.randbytes(2), draw.randbytes(size)) for _ in range(draw.randint(1, 3))]
                    engine.put(table, items)
                    rows.update(items)
                    doomed = []
            for key in doomed:
                del rows[key]


def content_of(engine: Any) -> Content:
    return {table: dict(engine.scan(table, b"", b"\xff" * 3)) for table in engine.tables()}


@pytest.mark.parametrize("seed", SEEDS)
def test_a_power_cut_at_any_point_leaves_what_was_committed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    disk = Disk(random.Random(seed))
    monkeypatch.setattr("rewind_node.storage.engine.journal.os", disk)
    begin = Journal.begin

    def check_and_begin(journal: Journal) -> None:
        disk.step()  # LMDB has committed, and the journal does not know of it
        begin(journal)

    monkeypatch.setattr(Journal, "begin", check_and_begin)
    monkeypatch.setattr("rewind_node.storage.engine.journal.MARKED_GENERATIONS", 2 + seed % 3)  # 127 rarely run out
    if NATIVE is not None:  # Its function has been given all 127 pairs of sector markers.
        pair = PAIRS["pack_record"]
        given = tuple(SECTOR_MARKERS[: 2 + seed % 3] if each is SECTOR_MARKERS else each for each in pair.given)
        monkeypatch.setattr(
            "rewind_node.storage.engine.journal.pack_record", pair._replace(given=given).replacement(NATIVE)
        )
    machine = Machine(tmp_path, seed, disk)

    for number in range(COMMITS):
        machine.commit()
        if number % 50 == 49:
            machine.stop_and_start()

    machine.engine.close()
    assert machine.cuts >= 1
    assert machine.checks > 1.5 * COMMITS
