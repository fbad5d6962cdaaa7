"""`rewind-node dev --memory` and `MemoryCluster`, with the names removed that only Linux has."""

import subprocess
import sys
from pathlib import Path

import pytest

from rewind_node.cli import execute
from rewind_node.testing import MemoryCluster

PROGRAM = Path(__file__).parent / "programs/without_linux.py"


@pytest.mark.slow
@pytest.mark.parametrize("system", ["darwin", "win32"])
def test_an_application_runs_without_the_names_of_linux(system):
    ended = subprocess.run([sys.executable, PROGRAM, system], capture_output=True, text=True, check=False)

    assert ended.stdout == "all is well, and the node has ended with 0\n", ended.stderr


@pytest.mark.parametrize("flags", [["--nodes", "3"], ["--data-dir", "data"], ["--gateway"]])
def test_flags_that_it_would_ignore_are_refused(flags, capsys):
    assert execute(["dev", "--memory", *flags]) == 2
    assert "--memory" in capsys.readouterr().err


def test_the_command_ends_with_its_node(monkeypatch, capsys):
    monkeypatch.setattr("rewind_node.tools.local.dev_in_memory.MemoryCluster", lambda **_: cluster)
    cluster = MemoryCluster(partitions=1)
    cluster.close()

    assert execute(["dev", "--memory"]) == 1
    assert "its events are lost" in capsys.readouterr().err
