"""Kills during defragmentations: no committed entry, vote or mark is lost."""

import signal
import subprocess
import sys
import time
from contextlib import closing
from pathlib import Path
from random import Random

import pytest
from long_runs import scaled
from node_storage import defragmenting_writer as writer

from rewind_node.storage.data_directory import DataDirectory

KILLS = scaled(3)
KILLS_PER_STORE = 5  # A store that kept growing would soon be killed before each switch.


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
@pytest.mark.timeout(900 + 20 * KILLS)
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
