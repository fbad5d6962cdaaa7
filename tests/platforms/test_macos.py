"""The client, `dev` and `demo` on an imitation of macOS: Linux, without what only Linux has."""

import os
import signal
import subprocess
import sys
from pathlib import Path

import psutil
import pytest
from waiting import until

from rewind_node.tools.local.demo import free_port_base

pytestmark = pytest.mark.processes

PROGRAMS = Path(__file__).parent / "programs"
NODE = [sys.executable, "-m", "rewind_node"]


@pytest.fixture(autouse=True)
def _macos(monkeypatch):
    monkeypatch.setenv("PYTHONPATH", str(PROGRAMS / "macos"))


def run(*command, **named):
    return subprocess.run(command, capture_output=True, text=True, check=False, **named)


def is_running(process):
    try:
        return process.status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False


def test_the_program_of_the_hosted_workflow_passes():
    ended = run(sys.executable, PROGRAMS / "without_linux.py")

    assert ended.stdout == "all is well on darwin\n", ended.stderr


def test_the_demo_loses_nothing(tmp_path):
    events = "".join(f'{{"stream":"s{number % 20}","type":"T","data":{number}}}\n' for number in range(400))
    (tmp_path / "events.jsonl").write_text(events)

    ended = run(*NODE, "demo", tmp_path / "events.jsonl", env=os.environ | {"TMPDIR": str(tmp_path)})

    assert ended.returncode == 0, ended


def test_a_killed_dev_leaves_no_process_behind(tmp_path):
    command = [*NODE, "dev", "--nodes", "1", "--data-dir", tmp_path, "--port-base", str(free_port_base(1))]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as dev:
        assert any("Ctrl-C stops" in line for line in dev.stdout)
        children = psutil.Process(dev.pid).children(recursive=True)

        dev.send_signal(signal.SIGKILL)

    assert len(children) == 3  # the node, its admin process, and the one that watches `dev`
    until(lambda: not any(map(is_running, children)))


def test_a_cluster_that_fails_to_start_names_the_node_in_memory(tmp_path):
    (tmp_path / "n1").mkdir()
    (tmp_path / "n1/shard-0").touch()

    ended = run(*NODE, "dev", "--nodes", "1", "--data-dir", tmp_path, "--port-base", str(free_port_base(1)))

    assert ended.returncode
    assert "`rewind-node dev --memory`" in ended.stderr


@pytest.mark.parametrize(("wanted", "allowed"), [(65_536, 2560), (1000, 1000), (100, 100)])
def test_the_limit_of_open_files_is_raised_as_far_as_the_system_lets_it(wanted, allowed):
    program = f"""
import resource
from rewind_cluster.util.open_files import raise_open_files_limit
print(raise_open_files_limit({wanted}), resource.getrlimit(resource.RLIMIT_NOFILE)[0])
"""
    assert run(sys.executable, "-c", program).stdout == f"{allowed} {max(allowed, 256)}\n"
