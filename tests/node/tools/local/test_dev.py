"""The commands and hints that `rewind-node dev` prints, and its gateway."""

import json
import os
import re
import signal
import socket
import subprocess
import sys
from contextlib import closing, suppress
from http.client import HTTPConnection
from pathlib import Path

import psutil
import pytest

from rewind_node import cli
from rewind_node.tools.local.demo import free_port_base
from rewind_node.tools.local.dev import client_command
from rewind_node.tools.local.parent_death import dying_with_this_process


@pytest.fixture
def clone(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Return a directory with an environment that no shell knows of, in which the process runs."""
    programs = tmp_path / ".venv" / "bin"
    programs.mkdir(parents=True)
    (programs / "rewind").touch(0o755)
    monkeypatch.setattr(sys, "executable", str(programs / "python"))
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.chdir(tmp_path)
    return tmp_path


def elsewhere_in(clone: Path) -> Path:
    (clone / "other").mkdir()
    return clone / "other"


def test_a_command_is_named_as_the_shell_finds_it(clone: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    in_the_clone = client_command()
    monkeypatch.chdir(elsewhere_in(clone))
    elsewhere = client_command()
    monkeypatch.setenv("PATH", str(clone / ".venv" / "bin"))
    activated = client_command()

    assert (in_the_clone, elsewhere, activated) == (".venv/bin/rewind", f"{clone}/.venv/bin/rewind", "rewind")


@pytest.mark.processes
def test_a_port_conflict_with_a_second_cluster_suggests_other_ports(capsys: pytest.CaptureFixture[str]) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]

        code = cli.execute(["dev", "--nodes", "1", "--port-base", str(port)])

    assert code == 3
    assert "--port-base N" in capsys.readouterr().err


def version_through_gateway(port: int) -> int:
    with closing(HTTPConnection("127.0.0.1", port, timeout=60)) as connection:
        connection.request("GET", "/v1/version?stream=order-1")
        return json.load(connection.getresponse())["version"]


@pytest.mark.processes
def test_the_gateway_serves_once_it_is_announced_comes_back_when_killed_and_ends_with_the_nodes() -> None:
    base = free_port_base(1)
    command = [sys.executable, "-m", "rewind_node", "dev", "--nodes", "1", "--gateway", "--port-base", str(base)]
    environment = os.environ | {"REWIND_CONTEXT": "elsewhere"}

    with subprocess.Popen(dying_with_this_process(command), stdout=subprocess.PIPE, text=True, env=environment) as dev:

        def next_pid(pattern: str) -> int:
            return int(next(filter(None, (re.search(pattern, line) for line in dev.stdout)))[1])

        try:
            first = next_pid(rf"gateway, pid (\d+), is at http://127.0.0.1:{base + 3}")
            versions = [version_through_gateway(base + 3)]
            os.kill(first, signal.SIGKILL)
            second = next_pid(r"gateway was started again, pid (\d+)")
            while len(versions) < 2:
                with suppress(ConnectionRefusedError):
                    versions.append(version_through_gateway(base + 3))
                with suppress(subprocess.TimeoutExpired):
                    assert dev.wait(0.05) is None
        finally:
            dev.terminate()
            dev.communicate()

    assert (versions, dev.returncode, psutil.pid_exists(second)) == ([0, 0], 0, False)


@pytest.mark.processes
def test_a_gateway_whose_port_is_taken_ends_the_command(capsys: pytest.CaptureFixture[str]) -> None:
    base = free_port_base(1)
    with socket.create_server(("127.0.0.1", base + 3)):
        code = cli.execute(["dev", "--nodes", "1", "--gateway", "--port-base", str(base)])

    assert code == 1
    assert f"cannot listen on 127.0.0.1:{base + 3}: Address already in use; --port-base N" in capsys.readouterr().err
