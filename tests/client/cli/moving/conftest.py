"""A new ordered context for each test, `rewind import` into it, and an empty PostgreSQL database."""

from uuid import uuid4

import psycopg
import pytest
from postgresql import postgresql_server
from real_nodes.keyed_cluster import command

import rewind
from rewind.cli.moving import move


@pytest.fixture
def context(memory):
    with rewind.connect(memory.url) as store:
        return store.create_context(f"{uuid4().hex}.Kennel", ordered=True).name


@pytest.fixture
def store(memory, context):
    with rewind.connect(memory.url, context=context) as store:
        yield store


@pytest.fixture
def run(memory, context):
    """Return a function that imports, requires an exit code, and returns all output."""

    def run(*words, code=0, into=context):
        result = command("--servers", memory.url, "--context", into, "import", *words)
        assert result.code == code, result
        assert ("verified" in result.out + result.err) == (code == 0)
        return result.err + result.out

    return run


@pytest.fixture
def before(monkeypatch):
    """Return a function that has an action run before each call of a step of the import."""
    monkeypatch.setattr(move, "POLL_S", 0.01)

    def before(step, action):
        original = getattr(move.Move, step)
        monkeypatch.setattr(move.Move, step, lambda *given, **named: (action(), original(*given, **named))[1])

    return before


@pytest.fixture(scope="module")
def server():
    with postgresql_server() as server:
        yield server


@pytest.fixture
def database(server):
    with psycopg.connect(server.url, autocommit=True) as connection:
        connection.execute("drop schema public cascade; create schema public; set lock_timeout = '20s'")
        yield connection
