"""Rival projections on a real PostgreSQL server, with each driver."""

import os
import shutil
import subprocess
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

import psycopg
import pytest
import sqlalchemy
from app_domain import CODEC, WAIT_S, append
from sqlalchemy import orm
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine

import rewind
from rewind.app import AsyncProjection, Projection, ProjectionFailed

pytestmark = pytest.mark.slow

EVENTS = 120


@pytest.fixture(scope="module")
def server():
    """Start a server that listens only on a socket in its own directory, and return its URL."""
    program = shutil.which("pg_ctl") or max(Path("/usr/lib/postgresql").glob("*/bin/pg_ctl"), default=None)
    assert program, "these tests need PostgreSQL: apt-get install postgresql"
    user = "nobody" if os.geteuid() == 0 else None  # It refuses to run as root.
    with TemporaryDirectory(prefix="rewind-postgresql-") as directory:  # Only its owner can enter `tmp_path`.
        if user:
            shutil.chown(directory, user)

        def control(*words):
            subprocess.run([program, "-D", "data", *words], user=user, cwd=directory, check=True)

        control("init", "-o", "--no-sync --auth=trust --username=test --encoding=UTF8 --no-locale")
        control("start", "-l", "log", "-o", f"-F -h '' -k {directory}")
        try:
            yield f"postgresql://test@/postgres?host={directory}"
        finally:
            control("stop", "-m", "immediate")


@pytest.fixture
def admin(server):
    with psycopg.connect(server, autocommit=True) as connection:
        connection.execute("DROP TABLE IF EXISTS log, rewind_checkpoints; CREATE TABLE log (n int CHECK (n >= 0))")
        yield connection


@pytest.fixture
def token(store):
    for first in range(0, EVENTS, 10):
        append(store, f"s-{first}", *range(first, first + 10))
    reader = store.read_all()
    list(reader)
    return reader.checkpoint


def engine(server, create=sqlalchemy.create_engine, **options):
    return create(server.replace(":", "+psycopg:", 1), poolclass=sqlalchemy.NullPool, **options)


BLOCKING = {
    "psycopg": lambda server: partial(psycopg.connect, server, row_factory=psycopg.rows.dict_row),
    "engine": lambda server: engine(server).begin,
    "session": lambda server: orm.sessionmaker(engine(server)).begin,
    "serializable": lambda server: engine(server, isolation_level="SERIALIZABLE").begin,
}
ASYNCIO = {
    "psycopg": lambda server: partial(psycopg.AsyncConnection.connect, server),
    "engine": lambda server: engine(server, create_async_engine).begin,
    "session": lambda server: async_sessionmaker(engine(server, create_async_engine)).begin,
}


def insert(tx, value, _):
    if isinstance(tx, psycopg.Connection | psycopg.AsyncConnection):
        return tx.execute("INSERT INTO log VALUES (%s)", [value.n])
    return tx.execute(sqlalchemy.text("INSERT INTO log VALUES (:n)"), {"n": value.n})


def numbers(admin):
    return sorted(n for (n,) in admin.execute("SELECT n FROM log"))


@pytest.mark.parametrize("driver", BLOCKING)
def test_rivals_are_exact_although_connections_are_terminated(store, server, admin, token, driver):
    fatal = {5, 59, EVENTS - 1}

    def apply(tx, value, event):
        insert(tx, value, event)
        if value.n in fatal:
            fatal.remove(value.n)
            admin.execute(
                "SELECT pg_terminate_backend(pid) FROM pg_stat_activity "
                "WHERE pid <> pg_backend_pid() AND backend_type = 'client backend'"
            )

    one, other = (Projection(store, "log", CODEC, BLOCKING[driver](server), apply, batch=size) for size in (17, 30))
    with one, other:
        one.wait_for(token, timeout=WAIT_S)

    assert (numbers(admin), fatal) == (list(range(EVENTS)), set())


@pytest.mark.asyncio
@pytest.mark.parametrize("driver", ASYNCIO)
async def test_asyncio_rivals_are_exact(url, server, admin, token, driver):
    async with rewind.connect_async(url) as store:
        one, other = (AsyncProjection(store, "log", CODEC, ASYNCIO[driver](server), insert, batch=n) for n in (17, 30))
        async with one, other:
            await one.wait_for(token, timeout=WAIT_S)

    assert numbers(admin) == list(range(EVENTS))


@pytest.mark.usefixtures("admin", "token")
@pytest.mark.parametrize("driver", BLOCKING)
def test_a_handler_that_commits_is_refused(store, server, driver):
    with pytest.raises(rewind.InvalidArgument, match="has committed"):
        Projection(store, "log", CODEC, BLOCKING[driver](server), lambda tx, *_: tx.commit()).run()


@pytest.mark.parametrize("driver", BLOCKING)
def test_a_handler_that_rolls_back_and_then_commits_in_sql_is_not_retried(store, server, admin, driver):
    def apply(tx, *_):
        for statement in ("ROLLBACK", "INSERT INTO log VALUES (1)", "COMMIT"):
            tx.execute(statement if driver == "psycopg" else sqlalchemy.text(statement))

    append(store, "s", 1)

    for _ in range(2):
        with pytest.raises(rewind.InvalidArgument, match="rebuild"):
            Projection(store, "log", CODEC, BLOCKING[driver](server), apply).catch_up()
    assert numbers(admin) == [1]


@pytest.mark.usefixtures("admin")
def test_autocommit_is_refused(store, server):
    for begin in (
        partial(psycopg.connect, server, autocommit=True),
        engine(server, isolation_level="AUTOCOMMIT").begin,
    ):
        with pytest.raises(rewind.InvalidArgument, match="autocommit"):
            Projection(store, "log", CODEC, begin, insert).catch_up()


def test_an_error_of_the_orm_is_reported_at_its_event(store, server, admin):
    class Row(orm.declarative_base()):
        __tablename__ = "log"
        n = orm.mapped_column(sqlalchemy.Integer, primary_key=True)

    append(store, "s", 1, -2, 3)

    with pytest.raises(ProjectionFailed, match="event 2 of"):
        Projection(
            store, "log", CODEC, BLOCKING["session"](server), lambda tx, value, _: tx.add(Row(n=value.n))
        ).catch_up()

    assert numbers(admin) == [1]
