"""The fake cluster, with and without sockets."""

from collections.abc import Iterator

import pytest
from client_lab.groups import Worker
from client_lab.lab import Lab
from fakes.server import FakeServer


@pytest.fixture
def make_lab() -> type[Lab]:
    """Make a lab, not connected yet."""
    return Lab


@pytest.fixture
def lab(make_lab: type[Lab]) -> Lab:
    """Return a core that is connected to three nodes with four partitions."""
    return make_lab().connect()


@pytest.fixture
def one(make_lab: type[Lab]) -> Lab:
    """Return a core with three nodes and one partition."""
    return make_lab(partitions=1).connect()


@pytest.fixture
def make_worker() -> type[Worker]:
    """Make a member of a consumer group in a lab, with its application."""
    return Worker


@pytest.fixture
def server() -> Iterator[FakeServer]:
    """Serve the fake cluster on real sockets: three nodes, four partitions."""
    made = FakeServer()
    yield made
    made.close()
