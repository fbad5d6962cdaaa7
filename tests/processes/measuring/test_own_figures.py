"""The programs of `deploy/benchmarks` that measure Rewind alone, each for a moment."""

import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import psutil
import pytest
from real_nodes.cluster import eventually

pytestmark = pytest.mark.processes

FOLDER = Path(__file__).parents[3] / "deploy" / "benchmarks"
WAIT_MAX_S = 200.0
SCALING = ["--seconds", "0.3", "--idle-seconds", "0.2", "--rate", "50", "--partitions", "1,2", "--under-way", "600"]


def run(program: str, *words: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, str(FOLDER / program), *words]
    return subprocess.run(command, capture_output=True, text=True, timeout=WAIT_MAX_S, check=False)


def test_partitions_are_measured_one_number_after_the_other(tmp_path: Path) -> None:
    result = run("scaling.py", *SCALING, "--rounds", "1", "--output", str(tmp_path / "RESULTS.md"))

    assert result.returncode == 0, result.stderr
    rounds = json.loads((tmp_path / "RESULTS.json").read_text())["scaling"]
    assert {number: len(each) for number, each in rounds.items()} == {"1": 1, "2": 1}
    assert all(figure["appends a second, 600 in flight"] > 0 for each in rounds.values() for figure in each)
    assert "| appends a second, 600 in flight |" in (tmp_path / "RESULTS.md").read_text()


def test_scale_out_starts_nothing_without_a_cgroup(tmp_path: Path) -> None:
    result = run("scale_out.py", "--cgroup", str(tmp_path))

    assert result.returncode == 1
    assert "is not a cgroup with CPU quotas" in result.stderr
    assert list(tmp_path.iterdir()) == []


def test_backup_restore_and_recovery_are_measured() -> None:
    result = run("backup.py", "--megabytes", "1", "--seconds", "0.2", "--json")

    assert result.returncode == 0, result.stderr
    figures = json.loads(result.stdout)
    assert 0 < figures["size"]["stored, MB"] < 1 < figures["size"]["log entries, MB"]
    assert all(figures[name]["MB/s"] > 0 < figures[name]["memory, MB"] for name in ("full backup", "verify", "restore"))
    assert figures["appends during a full backup"]["appends a second, ratio"] > 0
    assert figures["recovery from one of three disks"]["seconds to serve"] > 0
    assert figures["switch to standbys"]["seconds"] > 0


def test_the_sizes_under_retention_are_measured_twice() -> None:
    result = run("retention.py", "sizes", "--seconds", "3", "--rate", "20", "--partitions", "1", "--json")

    assert result.returncode == 0, result.stderr
    figures = json.loads(result.stdout)
    assert all(figures[name]["file, MB"] > 0 < figures[name]["memory, MB"] for name in ("early", "late"))


def test_appends_are_measured_beside_retention_and_defragmentation() -> None:
    small = ["--rate", "5", "--rounds", "1", "--megabytes", "10", "--partitions", "1"]

    result = run("retention.py", "appends", *small, "--json")

    assert result.returncode == 0, result.stderr
    figures = json.loads(result.stdout)
    assert len(figures) == 3
    assert all(each["appends a second"] > 0 < each["append p99, ms"] for each in figures.values())


def test_a_defragmentation_is_timed_with_the_turns_of_its_node() -> None:
    result = run("retention.py", "defrag", "--megabytes", "2", "--rate", "5", "--json")

    assert result.returncode == 0, result.stderr
    figures = json.loads(result.stdout)["defragmentation"]
    assert figures["file, MB"] > 2
    assert figures["seconds"] > 0 < figures["longest turn, CPU ms"]
    assert "elections" in figures


def test_more_than_the_disk_has_room_for_is_refused_before_anything_is_started(monkeypatch) -> None:
    monkeypatch.setenv("TMPDIR", "/dev/shm")  # noqa: S108 - it has less room than the largest size, unlike some disks

    result = run("replace.py", "--gigabytes", "1000")

    assert result.returncode == 1
    assert "lower --gigabytes" in result.stderr
    assert "Traceback" not in result.stderr


def test_an_interrupted_measurement_leaves_nothing_behind(tmp_path: Path) -> None:
    environment = os.environ | {"TMPDIR": str(tmp_path)}
    words = [sys.executable, str(FOLDER / "replace.py"), "--gigabytes", "0.001", "--rate", "50", "--around", "600"]
    with subprocess.Popen(words, env=environment, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as process:
        parent = psutil.Process(process.pid)
        eventually(lambda: len(parent.children()) >= 4, "nodes and clients run", WAIT_MAX_S)
        children = parent.children(recursive=True)
        assert list(tmp_path.iterdir())
        process.send_signal(signal.SIGTERM)

        _, output = process.communicate(timeout=WAIT_MAX_S)

    assert process.returncode == 130
    assert "Traceback" not in output
    eventually(lambda: not any(child.is_running() for child in children), "its processes end")
    assert list(tmp_path.iterdir()) == []


def test_one_order_is_compared_with_none() -> None:
    small = ["--partitions", "2", "--events", "2000", "--rounds", "1", "--seconds", "0.5", "--subscribers", "3"]

    result = run("one_order.py", *small, "--rate", "50")

    assert result.returncode == 0, result.stderr
    lines = result.stdout.splitlines()
    assert len(lines) == 9
    assert lines[-1].split()[-3] == "0.0"  # unordered subscribers ask for no cuts
    assert float(lines[-1].split()[-2]) > 0


def test_the_memory_of_sql_and_of_the_parquet_export_is_measured() -> None:
    result = run("sql.py", "--megabytes", "2")

    assert result.returncode == 0, result.stderr
    assert "| `export --parquet` |" in result.stdout
