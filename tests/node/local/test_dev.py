"""The commands and hints that `rewind-node dev` prints."""

import socket
import sys
from pathlib import Path

import pytest

from rewind_node import cli
from rewind_node.local.dev import client_command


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
