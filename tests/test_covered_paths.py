"""CI leaves a costly test out only while nothing that it covers has changed."""

import subprocess

import covered_paths
import pytest
from covered_paths import ROOT, STEPS, TESTS, has_changed, is_unchanged


def test_each_listed_path_exists():
    paths = {*TESTS, *(path for table in (STEPS, TESTS) for covered in table.values() for path in covered)}

    assert [path for path in paths if not any(ROOT.glob(path))] == []


@pytest.mark.slow
@pytest.mark.parametrize(
    ("change", "is_left_out"),
    [
        ("echo >>elsewhere", True),
        ("echo >>tests/load/locustfile.py", False),
        ("echo >>tests/load/locustfile.py && git commit -qam later", False),
        ("echo >tests/load/new.py", False),
        ("echo >>tests/processes/clients/test_locust.py", False),
        ("rm -rf .git", False),
    ],
)
def test_a_test_runs_after_any_change_to_its_paths(tmp_path, monkeypatch, change, is_left_out):
    script = f"""
        git init -q && git config user.name ci && git config user.email ci@example.org
        mkdir -p tests/load tests/processes/clients
        touch elsewhere tests/load/locustfile.py tests/processes/clients/test_locust.py
        git add . && git commit -qm release && echo "LAST_RELEASE = $(git rev-parse HEAD)" >tox.ini
        {change}
    """
    subprocess.run(["/bin/sh", "-ec", script], cwd=tmp_path, check=True)
    monkeypatch.setattr(covered_paths, "ROOT", tmp_path)
    monkeypatch.setattr(covered_paths, "has_changed", has_changed.__wrapped__)
    monkeypatch.setenv("CHECKOUT", str(tmp_path))

    assert is_unchanged.__wrapped__(tmp_path / "tests/processes/clients/test_locust.py") == is_left_out
    assert not is_unchanged.__wrapped__(tmp_path / "tests/processes/test_chaos.py")
