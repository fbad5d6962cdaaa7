"""A data directory on a remote file system: the node warns, and creates no empty cluster there."""

import os
from contextlib import closing
from pathlib import Path

import pytest
from structlog.testing import capture_logs

from rewind_cluster.protocol.nodes import NodeInfo
from rewind_node.config.options import Bootstrap, Plan
from rewind_node.formation.bootstrap import BOOTSTRAP_DELAY_US, Bootstrapper
from rewind_node.storage import data_directory
from rewind_node.storage.data_directory import DataDirectory, remote_type


@pytest.fixture
def mounts(tmp_path: Path) -> Path:
    return tmp_path / "mountinfo"


def mount(directory: Path, kind: str) -> str:
    """Return a line that describes a bind mount: it names neither the directory nor the root of the file system."""
    device = directory.stat().st_dev
    place = f"{os.major(device)}:{os.minor(device)}"
    return f"36 35 {place} /deep\\040inside /elsewhere rw,noatime master:1 - {kind} server:/export rw,errors=continue\n"


@pytest.mark.parametrize("kind", ["nfs", "nfs4", "cifs", "9p", "fuse.sshfs", "fuse.glusterfs"])
def test_a_remote_file_system_is_known_by_its_type(tmp_path: Path, mounts: Path, kind: str) -> None:
    mounts.write_text("22 28 0:0 / /proc rw - proc proc rw\n" + mount(tmp_path, kind))

    assert remote_type(tmp_path, mounts) == kind


@pytest.mark.parametrize("kind", ["ext4", "xfs", "tmpfs", "overlay", "fuseblk", "fuse.fuse-overlayfs", "new"])
def test_a_local_file_system_is_none(tmp_path: Path, mounts: Path, kind: str) -> None:
    mounts.write_text("36 35 0:0 / /other rw - nfs server:/ rw\n" + mount(tmp_path, kind))

    assert remote_type(tmp_path, mounts) == ""


@pytest.mark.parametrize("text", [None, "", "junk\n\n - \n"])
def test_what_cannot_be_found_out_counts_as_local(tmp_path: Path, mounts: Path, text: str | None) -> None:
    if text is not None:
        mounts.write_text(text)

    assert remote_type(tmp_path, mounts) == ""
    assert remote_type(tmp_path / "nowhere", mounts) == ""


def test_a_node_on_a_remote_file_system_warns_once_and_starts(
    tmp_path: Path, mounts: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    mounts.write_text(mount(tmp_path, "nfs4"))
    monkeypatch.setattr(data_directory, "MOUNTS", mounts)

    with capture_logs() as logs:
        DataDirectory.open(tmp_path / "node").close()

    [warning] = logs
    assert (warning["log_level"], warning["file_system"]) == ("warning", "nfs4")
    assert warning["directory"] == str(tmp_path / "node")
    assert "disk of this machine" in warning["event"]


@pytest.mark.parametrize(
    ("kind", "bootstrap", "is_refused"),
    [("nfs4", Bootstrap.AUTO, True), ("nfs4", Bootstrap.IMMEDIATE, False), ("ext4", Bootstrap.AUTO, False)],
)
def test_no_empty_cluster_is_created_on_a_remote_file_system(
    tmp_path, mounts, monkeypatch, kind, bootstrap, is_refused
):
    mounts.write_text(mount(tmp_path, kind))
    monkeypatch.setattr(data_directory, "MOUNTS", mounts)
    with closing(DataDirectory.open(tmp_path / "node")) as directory:
        plan = Plan(("h:2",), None, 1, bootstrap, directory.remote_file_system)

    blockers = Bootstrapper(NodeInfo("1", "n1", "h:1", "h:2", "h:3"), plan).policy_blockers(BOOTSTRAP_DELAY_US, None)

    assert ["remote file system (nfs4)" in line for line in blockers] == [True] * is_refused


def test_a_node_on_a_disk_of_its_own_says_nothing(
    tmp_path: Path, mounts: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    mounts.write_text(mount(tmp_path, "ext4"))
    monkeypatch.setattr(data_directory, "MOUNTS", mounts)

    with capture_logs() as logs:
        DataDirectory.open(tmp_path / "node").close()

    assert logs == []
