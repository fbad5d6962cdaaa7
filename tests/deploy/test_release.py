"""A release sets every version, and `./run` refuses what it cannot do."""

import os
import re
import runpy
import shutil
import subprocess
import tomllib
from pathlib import Path
from types import SimpleNamespace

import pytest
import yaml

ROOT = Path(__file__).parents[2]
CURRENT = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["version"]
release = SimpleNamespace(**runpy.run_path(str(ROOT / "deploy/release.py")))


@pytest.fixture
def checkout(tmp_path):
    for name in (*release.PLACES, "run", ".ci/programs.sh"):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(ROOT / name, tmp_path / name)
    (tmp_path / "CHANGELOG.md").write_text(f"# Changelog\n\n## {CURRENT} (unreleased)\n\n## 0.1.0 (2020-01-01)\n")
    return tmp_path


def test_all_files_state_the_same_version(checkout):
    texts = release.with_version(checkout, CURRENT, "2030-01-02")

    assert [file.name for file, text in texts.items() if text != file.read_text()] == ["CHANGELOG.md"]


def test_a_release_changes_nothing_but_the_version_and_can_be_repeated(checkout):
    texts = release.with_version(checkout, "99.0.1", "2030-01-02")

    for file, text in texts.items():
        assert text != file.read_text() == text.replace("99.0.1", CURRENT).replace("2030-01-02", "unreleased")
        file.write_text(text)
    assert release.with_version(checkout, "99.0.1", "2030-01-03") == texts
    with pytest.raises(release.ReleaseError, match="must have one section"):
        release.with_version(checkout, "99.0.2", "2030-01-03")


@pytest.mark.parametrize("version", ["0.0.1", "v99.0.0", "99.0", "99.0.0rc1", "99.01.0", "99.0.0\n"])
def test_a_wrong_version_is_refused(checkout, version):
    with pytest.raises(release.ReleaseError, match="give"):
        release.with_version(checkout, version, "2030-01-02")


def test_a_release_and_the_hosted_workflow_build_a_wheel_for_each_supported_python(tmp_path, monkeypatch):
    workflow = yaml.safe_load((ROOT / ".github/workflows/wheels.yml").read_text())
    *older, newest = (f"python{each}" for each in workflow["jobs"]["build"]["strategy"]["matrix"]["python"])
    monkeypatch.setenv("PATH", str(tmp_path))
    for name in older:
        (tmp_path / name).touch(0o755)

    with pytest.raises(release.ReleaseError, match=f"need {newest} on the PATH"):
        release.interpreters(ROOT)
    (tmp_path / newest).touch(0o755)
    assert release.interpreters(ROOT) == [*older, newest]


def test_the_description_of_the_package_has_no_relative_link():
    description = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["readme"]["text"]

    assert not re.findall(r"\]\((?!https://)", description)


@pytest.mark.parametrize(("task", "code", "text"), [("demo", 1, "false is not Python 3.14"), ("dmeo", 2, "./run demo")])
def test_the_script_names_a_wrong_python_or_task_and_installs_nothing(checkout, task, code, text):
    variables = os.environ | {"PYTHON": "false"}

    ended = subprocess.run([checkout / "run", task], env=variables, capture_output=True, text=True, check=False)

    assert (ended.returncode, text in ended.stderr, (checkout / ".venv").exists()) == (code, True, False)
