"""The cluster on which other libraries run."""

import pytest

from rewind_node.testing import MemoryCluster


@pytest.fixture(scope="session")
def default_partitions() -> int:
    return 3


@pytest.fixture(scope="module")
def url(memory: MemoryCluster) -> str:
    return memory.url
