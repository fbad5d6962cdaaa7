"""Data directories and backups go from x86 to Arm and back. `tox -e arm` prepares the emulation, and runs this file."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
from real_nodes.cluster import RealCluster

from rewind_node.tools.local.demo import free_port_base

pytestmark = [pytest.mark.processes, pytest.mark.timeout(3600)]

DIGESTS = Path(__file__).parent / "programs/digests.py"


def last_line(*command):
    return subprocess.check_output(command, text=True).rstrip().rpartition("\n")[2]


def test_each_processor_reads_what_the_other_has_written(tmp_path):
    x86, arm, base = sys.executable, os.environ["ARM_PYTHON"], free_port_base(1)
    of_x86, of_arm = tmp_path / "backup-of-x86", tmp_path / "backup-of-arm"
    of_x86.mkdir()
    of_arm.mkdir()

    def digest(python, name, *repository):
        program = (python, "-P", "-m", "rewind_node")
        with RealCluster(tmp_path / name, nodes=1, partitions=2, port_base=base, program=program) as cluster:
            cluster.start()
            cluster.wait_ready(600)
            found = last_line(python, DIGESTS, cluster.url, *repository)
            cluster.kill_all()
        return found

    def restore(python, repository, name):
        (tmp_path / name).mkdir()
        last_line(python, "-m", "rewind_node", "restore", repository, "--data-dir", tmp_path / name / "n1")

    assert "native module" in last_line(arm, "-m", "rewind_node", "--version")
    written_on_x86 = digest(x86, "first", of_x86)
    assert digest(arm, "first") == written_on_x86

    restore(arm, of_x86, "second")
    assert digest(x86, "second") == written_on_x86
    written_on_arm = digest(arm, "second", of_arm)
    assert digest(x86, "second") == written_on_arm != written_on_x86

    restore(x86, of_arm, "third")
    assert digest(x86, "third") == written_on_arm
