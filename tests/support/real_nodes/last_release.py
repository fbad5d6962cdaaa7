"""The source of the last release, from the Git history here or in CHECKOUT. It runs on this Python."""

import os
import re
import subprocess
import sys
from contextlib import suppress
from pathlib import Path
from uuid import uuid4

ROOT = Path(__file__).parents[3]
PACKAGES = {"client": "rewind", "cluster": "rewind_cluster", "node": "rewind_node"}


def last_release(folder: Path) -> list[str]:
    """Link a new folder to the source of the commit that `tox.ini` names, and return its `rewind-node` command."""
    (commit,) = re.findall(r"LAST_RELEASE = (\w+)", (ROOT / "tox.ini").read_text())
    return source_of(commit, folder)


def source_of(commit: str, folder: Path) -> list[str]:
    """Link a new folder to the source of a commit, and return its `rewind-node` command."""
    shared = ROOT / ".tox/releases" / commit  # All tests share it, so that it is compiled only once.
    if not shared.exists():
        shared.parent.mkdir(parents=True, exist_ok=True)
        _extract(commit, new := shared.with_name(uuid4().hex))
        with suppress(OSError):  # Another worker was faster.
            new.rename(shared)
    folder.symlink_to(shared)
    return ["/usr/bin/env", f"PYTHONPATH={folder}", sys.executable, "-P", "-m", "rewind_node"]


def _extract(commit: str, folder: Path) -> None:
    folder.mkdir()
    for parent, package in PACKAGES.items():
        command = ["git", "-C", os.environ.get("CHECKOUT", ROOT), "archive", f"{commit}:{parent}", package]
        archive = subprocess.run(command, stdout=subprocess.PIPE, check=True).stdout
        subprocess.run(["tar", "-x", "-C", folder], input=archive, check=True)  # noqa: S607 - the test's PATH
