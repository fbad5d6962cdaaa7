"""The comparison of `tests/benchmarks` with Rewind alone: the other stores need packages that are not everywhere."""

import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import psutil
import pytest
from waiting import until

pytestmark = pytest.mark.processes

PROGRAM = Path(__file__).parents[3] / "tests" / "benchmarks" / "compare.py"
QUICK = ["--stores", "rewind", "--seconds", "0.3", "--warm-up", "0.1", "--events", "500"]
WAIT_MAX_S = 200.0


@pytest.mark.tooling
def test_one_command_measures_and_writes_results(tmp_path: Path) -> None:
    words = [sys.executable, str(PROGRAM), *QUICK, "--rounds", "1", "--output", str(tmp_path / "RESULTS.md")]
    commands = "command,command-dcb,command-app"
    words += ["--workloads", f"read,read-batched,one,rate-200,subscription,{commands},singles,batches,failover"]

    result = subprocess.run(words, capture_output=True, text=True, timeout=WAIT_MAX_S, check=False)

    assert result.returncode == 0, result.stderr
    text = (tmp_path / "RESULTS.md").read_text()
    assert "| an acknowledged event is | commands a second, 32 connections |" in text
    assert (tmp_path / "RESULTS.svg").exists()
    rounds = json.loads((tmp_path / "RESULTS.json").read_text())["compare"]["rewind"]
    assert len(rounds) == 1
    assert all(next(iter(each)) == "read" for each in rounds), "a store that holds more gives another history"
    assert all(each[name]["commands a second"] > 0 for each in rounds for name in commands.split(","))
    assert all(each["singles"]["appends a second"] > 0 for each in rounds)
    assert all(each["batches"]["append events a second"] > each["batches"]["appends a second"] > 0 for each in rounds)
    assert all(each["one"]["append p50, ms"] <= each["one"]["append p99, ms"] for each in rounds)
    assert all(each["failover"]["append max, ms"] > each["failover"]["append p50, ms"] for each in rounds)
    assert all(each[name]["read events a second"] > 0 for each in rounds for name in ("read", "read-batched"))
    assert all(each["subscription"]["delivery p50, ms"] > 0 for each in rounds)


@pytest.mark.tooling
def test_an_interrupted_comparison_leaves_nothing_behind(tmp_path: Path) -> None:
    temporary = tmp_path / "temporary"
    temporary.mkdir()
    words = [sys.executable, str(PROGRAM), *QUICK, "--seconds", "600", "--output", str(tmp_path / "RESULTS.md")]
    environment = os.environ | {"TMPDIR": str(temporary)}
    with subprocess.Popen(words, env=environment, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as process:
        parent = psutil.Process(process.pid)
        until(lambda: len(parent.children()) == 5, "three nodes and two clients run", limit_s=WAIT_MAX_S)
        children = parent.children(recursive=True)
        assert list(temporary.iterdir())
        process.send_signal(signal.SIGTERM)

        _, output = process.communicate(timeout=WAIT_MAX_S)

    assert process.returncode == 130
    assert "Traceback" not in output
    assert not (tmp_path / "RESULTS.md").exists()
    until(lambda: not any(child.is_running() for child in children), "its processes end")
    assert list(temporary.iterdir()) == []


def test_an_unknown_store_is_a_usage_error() -> None:
    result = subprocess.run(
        [sys.executable, str(PROGRAM), "--stores", "rewind,abacus"], capture_output=True, text=True, check=False
    )

    assert result.returncode == 2
    assert "abacus" in result.stderr
