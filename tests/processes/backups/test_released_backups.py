"""Backups that released versions wrote are restored whole.

Each archive in `released/` has a repository, and that version's export of the same events. The full backup has twelve
events with the plain metadata key `$tags`, or from 0.4.0 on some with tags instead. The increment has an erasure, a
truncation and a mark, and from 0.7.0 on an erased field.
"""

import subprocess
import sys
import tarfile
from pathlib import Path

import pytest
from real_nodes.keyed_cluster import command

import rewind

pytestmark = pytest.mark.processes


@pytest.mark.parametrize("archive", sorted(Path(__file__).with_name("released").iterdir()), ids=lambda path: path.name)
def test_a_released_backup_is_restored_and_takes_tags(make_cluster, tmp_path, archive):
    with tarfile.open(archive) as packed:
        packed.extractall(tmp_path)  # noqa: S202 - The archive is our own.
    cluster, repository = make_cluster(nodes=1, partitions=2), tmp_path / "repository"

    assert command("backup", "verify", repository).code == 0
    restore = [sys.executable, "-m", "rewind_node", "restore", repository, "--data-dir", cluster.nodes[0].directory]
    subprocess.run(restore, check=True, capture_output=True)

    assert command("--servers", cluster.serve().servers, "export").out == (tmp_path / "export.jsonl").read_text()
    with rewind.connect(cluster.url, timeout=60) as store:
        store.append("new", rewind.NewEvent("Noted", b"{}", tags=["old"]))
        assert [event.stream for event in store.read_all(tags=["old"])] == ["new"]
        assert len(list(store.read_all(tags=["kept"]))) == (5 if archive.name >= "0.4" else 0)
        assert len(list(store.read_all(types=["Noted"]))) == 11
