"""Deleting never fills a disk, and a full disk never stops a node: node cores on the real engine and small volumes."""

import pytest
from long_runs import scaled
from node_cores.small_volumes import run_seed

pytestmark = pytest.mark.usefixtures("quiet_logs")


@pytest.mark.parametrize("seed", range(scaled(8)))
def test_nodes_serve_and_start_again_whatever_is_deleted_on_a_disk_however_full(tmp_path, mount, seed):
    run_seed(seed, tmp_path, mount)
