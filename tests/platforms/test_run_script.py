"""`./run` on other systems, whose programs are replaced by scripts."""

import shutil
import subprocess

import pytest
from manual import ROOT

TOOLS = ("cat", "cksum", "cp", "dirname", "mkdir", "sed")
# A Python that has no compiler, and whose environments have a `rewind-node` that prints its arguments.
PYTHON = """
case "$*" in
"-m venv "*) mkdir -p "$3/bin"; cp "$0" "$3/bin/python"; cp "${0%/*}/rewind-node" "$3/bin" ;;
*sysconfig* | *NATIVE*) exit 1 ;;
esac
"""


@pytest.fixture
def run_on(tmp_path):
    def run(system, *arguments, python=PYTHON):
        programs = tmp_path / "bin"
        programs.mkdir()
        for name in TOOLS:
            (programs / name).symlink_to(shutil.which(name))
        scripts = {"uname": f"echo {system}", "python3": "exit 1", "python3.15": python, "rewind-node": 'echo "$@"'}
        for name, text in scripts.items():
            (programs / name).write_text(f"#!/bin/sh\n{text}\n")
            (programs / name).chmod(0o755)
        for name in ("run", "pyproject.toml", ".python-version"):
            shutil.copy(ROOT / name, tmp_path)
        for name in (".ci", "cluster"):
            (tmp_path / name).symlink_to(ROOT / name)
        command = [tmp_path / "run", *arguments]
        return subprocess.run(command, env={"PATH": str(programs)}, capture_output=True, text=True, check=False)

    return run


def test_on_macos_it_finds_a_newer_python_and_goes_on_without_a_compiler(run_on):
    ended = run_on("Darwin", "dev", "--nodes", "1")

    assert (ended.returncode, ended.stdout) == (0, "dev --nodes 1\n"), ended.stderr
    assert "xcode-select" in ended.stderr


def test_in_git_bash_it_names_wsl(run_on):
    ended = run_on("MINGW64_NT-10.0", "dev")

    assert (ended.returncode, "WSL 2" in ended.stderr) == (1, True)


def test_without_a_supported_python_it_names_the_version(run_on):
    ended = run_on("Linux", "dev", python="exit 1")

    assert (ended.returncode, "no Python 3.14 or newer; install it" in ended.stderr) == (1, True)
