"""A cluster that the tests of a module share, with a new context for each test, and a PostgreSQL server."""

from uuid import uuid4

import pytest
from postgresql import postgresql_server

import rewind
from rewind_node.testing import MemoryCluster


@pytest.fixture(scope="module")
def cluster():
    with MemoryCluster(partitions=2) as cluster:
        yield cluster


@pytest.fixture
def url(cluster):
    with rewind.connect(cluster.url) as store:
        return f"{cluster.url}/{store.create_context(f'app-{uuid4().hex}').name}"


@pytest.fixture
def store(url):
    with rewind.connect(url) as store:
        yield store


@pytest.fixture(scope="module")
def server():
    """Return the URL of a new PostgreSQL server."""
    with postgresql_server() as running:
        yield running.url
