import os
import subprocess
import sys
import tomllib
from collections.abc import Callable
from importlib.metadata import version
from pathlib import Path
from types import ModuleType

import pytest

import rewind_cluster
import rewind_node
from rewind_cluster import fast
from rewind_cluster.errors import DamagedError
from rewind_node import cli
from rewind_node.config.options import NodeOptions
from rewind_node.exits import AddressUnavailableError, ForeignClusterError, UsageError
from rewind_node.storage.base import errors
from rewind_node.tools.local import demo_events

RUN = ["run", "--name", "n1", "--data-dir", "/data", "--seeds", "127.0.0.1:7071"]
Serve = Callable[[NodeOptions, object], int]


@pytest.fixture
def serve_with(monkeypatch: pytest.MonkeyPatch) -> Callable[[Serve], None]:
    """Put a function in the place of the server."""

    def put(serve: Serve) -> None:
        server = ModuleType("rewind_node.server")
        server.serve = serve  # type: ignore[attr-defined]
        monkeypatch.setitem(sys.modules, "rewind_node.server", server)

    return put


def raising(error: Exception) -> Serve:
    def serve(*_: object) -> int:
        raise error

    return serve


def test_run_serves_with_the_options_given(
    serve_with: Callable[[Serve], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    served: list[NodeOptions] = []
    serve_with(lambda options, _: served.append(options) or 0)
    monkeypatch.setenv("REWIND_PARTITIONS", "5")

    code = cli.execute([*RUN, "--label", "zone=a", "--label", "rack=b", "--heartbeat-ms", "50"])

    assert code == 0
    assert served[0].partitions == 5
    assert served[0].labels == {"zone": "a", "rack": "b"}
    assert served[0].heartbeat_ms == 50


def test_what_serve_returns_is_the_exit_code(serve_with: Callable[[Serve], None]) -> None:
    serve_with(lambda *_: 7)

    assert cli.execute(RUN) == 7


@pytest.mark.parametrize(
    ("error", "code"),
    [
        (UsageError("why"), 2),
        (AddressUnavailableError("why"), 3),
        (ForeignClusterError("why"), 5),
        (errors.DataDirectoryInUseError("why"), 4),
        (errors.UnknownFormatError("why"), 6),
        (errors.StorageFullError("why"), 7),
        (DamagedError("why"), 7),
        (ZeroDivisionError("why"), 1),
        (KeyboardInterrupt(), 130),
    ],
)
def test_each_exit_reason_has_its_code_and_at_most_one_line(
    error: Exception, code: int, serve_with: Callable[[Serve], None], capsys: pytest.CaptureFixture[str]
) -> None:
    serve_with(raising(error))

    assert cli.execute(RUN) == code

    reported = capsys.readouterr().err
    assert reported.count("\n") == 1
    assert "Traceback" not in reported
    assert str(error) in reported


def test_listening_beyond_loopback_logs_a_warning(
    serve_with: Callable[[Serve], None], capsys: pytest.CaptureFixture[str]
) -> None:
    serve_with(lambda *_: 0)

    cli.execute([*RUN, "--listen", "10.0.0.1:7070", "--insecure"])

    assert "nothing is encrypted or authenticated" in capsys.readouterr().err


@pytest.mark.parametrize(
    "arguments",
    [["frobnicate"], ["run", "--frobnicate"], ["run", "--name"], ["dump"], ["dump", "/none"], ["dev", "--nodes", "0"]],
)
def test_wrong_usage_is_one_line_and_code_2(arguments: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    assert cli.execute(arguments) == 2

    assert capsys.readouterr().err.count("\n") == 1


def test_without_a_command_the_help_is_shown(capsys: pytest.CaptureFixture[str]) -> None:
    assert cli.execute([]) == 2

    reported = capsys.readouterr().err
    assert all(command in reported for command in ("run", "dev", "demo", "dump"))


def test_the_version_is_the_distribution_s(capsys: pytest.CaptureFixture[str]) -> None:
    assert cli.execute(["--version"]) == 0

    assert capsys.readouterr().out == f"rewind-node, version {version('rewind-eventstore')} ({fast.IN_USE})\n"


def test_dump_prints_the_lines_it_is_given(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def dump(path: Path, write: Callable[[str], None], **_options: bool) -> None:
        write(f'{{"path": "{path.name}"}}\n')
        write("{}\n")

    module = ModuleType("rewind_node.tools.dump.dump")
    module.dump = dump  # type: ignore[attr-defined]
    monkeypatch.setitem(sys.modules, "rewind_node.tools.dump.dump", module)

    assert cli.execute(["dump", str(tmp_path)]) == 0

    assert capsys.readouterr().out == f'{{"path": "{tmp_path.name}"}}\n{{}}\n'


def test_dump_and_errors_are_escaped_for_a_terminal(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def dump(_: Path, write: Callable[[str], None], **_options: bool) -> None:
        write('{"stream": "é\u202e"}\n')
        raise OSError(2, "gone", "é\u202e\x9b")

    monkeypatch.setattr("rewind_node.tools.dump.dump.dump", dump)
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)

    cli.execute(["dump", str(tmp_path)])

    assert capsys.readouterr() == ('{"stream": "é\\u202e"}\n', "rewind-node: é\\u202e\\x9b: gone\n")


def test_a_tilde_behind_an_equals_sign_is_the_user_s_home(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    dumped: list[Path] = []
    module = ModuleType("rewind_node.tools.dump.dump")
    module.dump = lambda path, _, **_options: dumped.append(path)  # type: ignore[attr-defined]
    monkeypatch.setitem(sys.modules, "rewind_node.tools.dump.dump", module)

    assert cli.execute(["dump", "~/"]) == 0

    assert dumped == [tmp_path]
    assert cli.execute(["dump", "$HOME"]) == 2
    assert "begins with a variable" in capsys.readouterr().err


@pytest.mark.slow
def test_a_closed_output_pipe_ends_the_program_quietly() -> None:
    program = [sys.executable, "-m", "rewind_node", "--help"]
    reading, writing = os.pipe()
    os.close(reading)

    with os.fdopen(writing, "wb") as output:
        ended = subprocess.run(program, stdout=output, stderr=subprocess.PIPE, check=False)

    assert ended.stderr == b""


def test_a_client_only_installation_names_what_a_node_needs(tmp_path: Path) -> None:
    for package in (rewind_node, rewind_cluster):  # and nothing beside them: no other library
        (tmp_path / package.__name__).symlink_to(package.__path__[0])

    ended = subprocess.run(
        [sys.executable, "-S", "-m", "rewind_node", "dev"],
        check=False,
        capture_output=True,
        text=True,
        env={"PYTHONPATH": str(tmp_path)},
        timeout=20,
    )

    assert ended.returncode == UsageError.code
    assert ended.stderr == (
        "rewind-node: a node needs lmdb, prometheus_client, starlette, structlog, uvicorn, zstandard, "
        "which the bare client leaves out; pip install '.[node]' in a clone of Rewind\n"
    )


def test_a_dash_writes_a_new_key_or_the_demo_s_events_to_standard_output(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(demo_events, "ACCOUNTS", 1)
    monkeypatch.setattr(demo_events, "ORDERS", 0)

    assert cli.execute(["key", "-"]) == 0
    assert len(tomllib.loads(capsys.readouterr().out)["secrets"]) == 1
    assert cli.execute(["demo", "--save-events", "-"]) == 0
    assert capsys.readouterr().out == "".join(demo_events.event_lines()) != ""
    assert cli.execute(["key", "-", "--add"]) == UsageError.code
    assert list(tmp_path.iterdir()) == []
    assert cli.execute(["key", "./-"]) == 0
    assert (tmp_path / "-").exists()


def test_a_key_that_nobody_has_received_is_a_failure(monkeypatch, capsys):
    reading, writing = os.pipe()
    os.close(reading)

    with os.fdopen(writing, "w") as pipe, monkeypatch.context() as patch:
        patch.setattr(sys, "stdout", pipe)
        assert cli.execute(["key", "-"]) == 1

    assert "cannot write to standard output" in capsys.readouterr().err
