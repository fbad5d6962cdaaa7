import pytest
from client_lab.copied_contexts import Context
from real_nodes.cluster import WAIT_MAX_S

import rewind
from rewind_node.core import retention
from rewind_node.testing import MemoryCluster


@pytest.fixture
def original(tmp_path, monkeypatch):
    monkeypatch.setattr(retention, "STEP_US", 100_000)
    with MemoryCluster(partitions=2) as cluster, rewind.connect(cluster.url, timeout=WAIT_MAX_S) as store:
        yield Context(store, cluster.url, tmp_path)
