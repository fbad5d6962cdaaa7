"""A new context for each test, and a PostgreSQL server."""

from uuid import uuid4

import pytest
from postgresql import postgresql_server

import rewind


@pytest.fixture
def url(memory):
    with rewind.connect(memory.url) as store:
        return f"{memory.url}/{store.create_context(f'app-{uuid4().hex}').name}"


@pytest.fixture
def store(url):
    with rewind.connect(url) as store:
        yield store


@pytest.fixture(scope="module")
def server():
    """Return the URL of a new PostgreSQL server."""
    with postgresql_server() as running:
        yield running.url
