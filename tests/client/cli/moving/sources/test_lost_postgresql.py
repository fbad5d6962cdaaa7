"""Connections to PostgreSQL that a proxy forgets, and queries that are merely slow."""

import pytest
from fakes.proxy import running_proxy

from rewind.cli.moving.sources import postgresql_connection
from rewind.cli.moving.sources.postgresql import PostgreSQL
from rewind.cli.moving.sources.source import SourceLostError

pytestmark = pytest.mark.slow


@pytest.fixture
def proxy(server):
    with running_proxy(f"{server.directory}/.s.PGSQL.5432") as proxy:
        yield proxy


@pytest.fixture
def source(proxy, monkeypatch):
    monkeypatch.setattr(postgresql_connection, "SILENCE_S", 0.5)
    source = PostgreSQL(f"postgresql://test@127.0.0.1:{proxy.port}/postgres", must_be_primary=True)
    yield source
    source.close()


def ask(source, query):
    with source.snapshot():
        return source.all(query)


@pytest.mark.parametrize("query", ["select 'forget'", "select 'for' || 'get'"], ids=["in the query", "in the answer"])
def test_a_connection_that_is_lost_in_a_query_fails_and_the_next_one_works(source, proxy, query):
    proxy.forgets_at = b"forget"

    with pytest.raises(SourceLostError):
        ask(source, query)

    assert ask(source, query) == [("forget",)]


def test_an_idle_connection_that_is_lost_is_replaced(source, proxy):
    ask(source, "select 1")

    proxy.forget_all()

    assert ask(source, "select 2") == [(2,)]


def test_a_slow_query_is_left_alone(source, proxy):
    assert ask(source, "select 1 from pg_sleep(2)") == [(1,)]
    assert len(proxy.sockets) > 2, "the server was asked"


def test_a_slow_query_is_left_alone_if_a_pool_has_no_second_session(server, monkeypatch):
    monkeypatch.setattr(postgresql_connection, "SILENCE_S", 0.5)
    with server.pgbouncer() as url:
        source = PostgreSQL(url, must_be_primary=True)

        assert ask(source, "select 1 from pg_sleep(3)") == [(1,)]
        source.close()
