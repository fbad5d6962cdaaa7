"""The cluster on which other libraries run."""

from collections.abc import Iterator

import pytest

from rewind_node.testing import MemoryCluster


@pytest.fixture(scope="module")
def memory() -> Iterator[MemoryCluster]:
    with MemoryCluster(partitions=3) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def url(memory: MemoryCluster) -> str:
    return memory.url
