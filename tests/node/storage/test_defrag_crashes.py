"""Kills and power cuts during defragmentations: no committed entry, vote or mark is lost."""

import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from random import Random

import pytest
from chaos import disks
from long_runs import scaled
from node_storage import defragmenting_writer as writer

from rewind_node.storage.data_directory import SHARD, DataDirectory
from rewind_node.storage.engine.lmdb_reader import LOCK_FILE

KILLS = scaled(3)
KILLS_PER_STORE = 5  # A store that kept growing would soon be killed before each switch.
OPEN = """
import pathlib, sys
from rewind_node.storage.data_directory import DataDirectory
DataDirectory.open(pathlib.Path(sys.argv[1]))
"""
POWER_CUT_STEPS = 10  # These reach from the deletion of the old journal to the first commit into the new one.


def assert_nothing_is_lost(disk: Path, committed: int) -> int:
    """Check the store against the writer's last commit, and return the number of that before its last switch."""
    with closing(DataDirectory.open(disk / "data")) as directory:
        store = directory.store
        last = store.last_index(writer.PARTITION)
        numbers = range(1, last + 1)

        assert last >= committed
        assert list(store.scan_entries(writer.PARTITION, 1, last)) == [writer.entry_of(n).data for n in numbers]
        assert store.replica_state(writer.PARTITION) == writer.state_of(last)
        assert store.marks(writer.PARTITION) == sorted(map(writer.mark_of, numbers[-writer.MARKS :]))
        return int.from_bytes(store.node_value(writer.SWITCHED) or b"")


@pytest.mark.slow
@pytest.mark.timeout(300 + 20 * KILLS)
def test_nothing_is_lost_when_a_process_is_killed_during_defragmentations(tmp_path: Path):
    random, switches = Random(1), set()
    for kill in range(KILLS):
        path = tmp_path / str(kill // KILLS_PER_STORE)
        with subprocess.Popen([sys.executable, writer.__file__, path], stdout=subprocess.PIPE) as process:
            lines = [process.stdout.readline() for _ in range(random.randrange(30, 120))]
            time.sleep(random.random() * 0.05)  # The kill must also hit moments without a commit.
            process.kill()
            lines += process.stdout.readlines()

        assert process.returncode == -signal.SIGKILL
        switches.add((path, assert_nothing_is_lost(path, int(lines[-1]))))
    assert len(switches) > KILLS // 2


@pytest.fixture
def disk(tmp_path: Path) -> Iterator[disks.LoopDisk]:
    made = disks.LoopDisk(tmp_path / "disk", tmp_path / "disk.img")
    made.attach()
    yield made
    made.detach()


@pytest.mark.xdist_group("mounts")
def test_nothing_is_lost_when_the_power_is_cut_at_any_step_of_the_switch(disk: disks.LoopDisk):
    environment, outcomes = os.environ | {"PYTHONPATH": os.pathsep.join(sys.path)}, []
    for step in range(1, POWER_CUT_STEPS + 1):
        disk.empty()
        command = [sys.executable, writer.__file__, disk.path, str(step)]
        lines = subprocess.run(command, env=environment, stdout=subprocess.PIPE, check=True).stdout.split()
        disk.restore_power()

        switched = assert_nothing_is_lost(disk.path, int(lines[-1]))
        outcomes.append("old file" if not switched else "new file" if switched == int(lines[-1]) else "later commits")
    assert list(dict.fromkeys(outcomes)) == ["old file", "new file", "later commits"]


@pytest.mark.xdist_group("mounts")
def test_a_full_disk_is_reported_if_a_power_cut_has_left_the_lock_file_empty(disk: disks.LoopDisk):
    """A defragmentation recreates that file. LMDB maps it, and a write to an unallocated block raises SIGBUS."""
    path = disk.path / "node"
    DataDirectory.open(path).close()
    os.truncate(path / SHARD / LOCK_FILE, 0)
    os.sync()
    disk.fill(0)

    command = [sys.executable, "-c", OPEN, str(path)]
    opened = subprocess.run(command, capture_output=True, text=True, check=False)
    disk.free()

    assert opened.returncode == 1
    assert "StorageFullError: the disk of" in opened.stderr
    DataDirectory.open(path).close()
