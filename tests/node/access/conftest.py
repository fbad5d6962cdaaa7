"""Clusters of node cores with a key."""

import pytest
from node_cores.keyed import Keyed


@pytest.fixture
def keyed(make_cluster):
    return Keyed(make_cluster(1, partitions=1))


@pytest.fixture
def three(make_cluster):
    return Keyed(make_cluster(3, partitions=1))
