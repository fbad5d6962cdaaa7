"""The source of the last release, from the Git history here or in CHECKOUT. It runs on this Python."""

import os
import re
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).parents[3]
PACKAGES = {"client": "rewind", "cluster": "rewind_cluster", "node": "rewind_node"}


def last_release(folder: Path) -> list[str]:
    """Put the source of the commit that `tox.ini` names into a new folder, and return its `rewind-node` command."""
    (commit,) = re.findall(r"LAST_RELEASE = (\w+)", (ROOT / "tox.ini").read_text())
    return source_of(commit, folder)


def source_of(commit: str, folder: Path) -> list[str]:
    """Put the source of a commit into a new folder, and return its `rewind-node` command."""
    folder.mkdir()
    for parent, package in PACKAGES.items():
        command = ["git", "-C", os.environ.get("CHECKOUT", ROOT), "archive", f"{commit}:{parent}", package]
        archive = subprocess.run(command, stdout=subprocess.PIPE, check=True).stdout
        subprocess.run(["tar", "-x", "-C", folder], input=archive, check=True)  # noqa: S607 - the test's PATH
    return ["/usr/bin/env", f"PYTHONPATH={folder}", sys.executable, "-P", "-m", "rewind_node"]
