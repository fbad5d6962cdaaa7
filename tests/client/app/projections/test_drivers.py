"""Each database, driver and pool that the manual names runs a projection, blocking and with asyncio.

The tests themselves block. An event loop runs only while they wait for one of its calls.
"""

import asyncio
import inspect
import threading
from contextlib import AsyncExitStack, ExitStack, closing, contextmanager
from datetime import timedelta
from functools import partial
from itertools import count, product
from urllib.parse import parse_qsl, urlsplit

import django
import psycopg
import pytest
import sqlalchemy
from app_examples.domain import CODEC, WAIT_S, append, refuse, stored
from django.conf import settings
from django.db import connections
from long_runs import long_only
from manual import block
from postgresql import postgresql_server
from psycopg_pool import AsyncConnectionPool, ConnectionPool
from sqlalchemy import orm
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine

import rewind
from rewind.app import AsyncProjection, Memory, Projection, ProjectionFailed, django_atomic, sqlite
from rewind.app.projections import backlogs, following, runner
from rewind.app.projections.checkpoints import drivers

TIMEOUTS = "&connect_timeout=10&tcp_user_timeout=30000"  # as the manual advises
TABLE = "CREATE TABLE log (stream text, version int, fault text CHECK (fault <> 'refusal'))"  # A repetition shows.
DROP = "SELECT pg_terminate_backend(pg_backend_pid())"
TRIGGERS = f"""
CREATE FUNCTION hang_up() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM ({DROP}); RETURN NULL; END';
CREATE TRIGGER at_once AFTER INSERT ON log FOR EACH ROW WHEN (NEW.fault = 'drop') EXECUTE FUNCTION hang_up();
CREATE CONSTRAINT TRIGGER later AFTER INSERT ON log INITIALLY DEFERRED
    FOR EACH ROW WHEN (NEW.fault = 'drop at the commit') EXECUTE FUNCTION hang_up()"""
MEETING = 0  # the number in the events at which parallel runners wait for each other


# Each of these takes a database's URL and a stack for what must be closed, and returns a `begin`.


def file(url, _):
    return sqlite(url.removeprefix("sqlite:///"))


def connect(url, _):
    return partial(psycopg.connect, url + TIMEOUTS)


def pool(url, stack):
    return stack.enter_context(ConnectionPool(url + TIMEOUTS, min_size=2)).connection


def pipeline(url, stack):
    @contextmanager
    def begin():
        with pooled() as connection, connection.pipeline():
            yield connection

    pooled = pool(url, stack)
    return begin


def engine(url, stack):
    own = sqlalchemy.create_engine(url if "sqlite:" in url else url.replace(":", "+psycopg:", 1) + TIMEOUTS)
    stack.callback(own.dispose)
    return own.begin


def session(url, stack):
    return orm.sessionmaker(engine(url, stack).__self__).begin


def django_orm(url, stack, **options):
    if not settings.configured:
        settings.configure()
        django.setup()
    if "sqlite:" in url:
        database = {"ENGINE": "django.db.backends.sqlite3", "NAME": url.removeprefix("sqlite:///")}
        options["transaction_mode"] = "IMMEDIATE"
    else:
        database = {"ENGINE": "django.db.backends.postgresql", "NAME": "postgres", "USER": "test"}
        database |= {key.upper(): value for key, value in parse_qsl(urlsplit(url).query)}
    connections.settings["log"] = connections.configure_settings({"default": database | {"OPTIONS": options}})[
        "default"
    ]
    stack.callback(connections.settings.pop, "log")
    stack.callback(connections.__delitem__, "log")
    if "pool" in options:
        stack.callback(connections["log"].close_pool)
    stack.callback(connections["log"].close)
    return django_atomic("log")


def django_pool(url, stack):
    return django_orm(url, stack, pool={"min_size": 1})


async def async_file(url, stack):
    return file(url, stack)


async def async_connect(url, _):
    return partial(psycopg.AsyncConnection.connect, url + TIMEOUTS)


async def async_pool(url, stack):
    return (await stack.enter_async_context(AsyncConnectionPool(url + TIMEOUTS, min_size=2, open=False))).connection


async def async_engine(url, stack):
    own = url.replace(":", "+aiosqlite:", 1) if "sqlite:" in url else url.replace(":", "+psycopg:", 1) + TIMEOUTS
    stack.push_async_callback((own := create_async_engine(own)).dispose)
    return own.begin


async def async_session(url, stack):
    return async_sessionmaker((await async_engine(url, stack)).__self__).begin


async def asyncpg_engine(url, stack):
    recipe, page = block("projections-asyncpg"), {}
    exec(recipe if "port=" in url else recipe.partition("# Behind PgBouncer")[0], page)  # noqa: S102 - our own
    own = create_async_engine(url.replace(":", "+asyncpg:", 1), connect_args=page["connect_args"])
    stack.push_async_callback(own.dispose)
    return own.begin


async def asyncpg_session(url, stack):
    return async_sessionmaker((await asyncpg_engine(url, stack)).__self__).begin


ON_BOTH = engine, session, django_orm, async_engine, async_session
ON_SQLITE = file, async_file, *ON_BOTH
ON_POSTGRESQL = (
    connect,
    pool,
    pipeline,
    django_pool,
    async_connect,
    async_pool,
    asyncpg_engine,
    asyncpg_session,
    *ON_BOTH,
)


def execute(tx, statement):
    if drivers.is_from("django", tx):
        with closing(tx.cursor()) as cursor:
            return cursor.execute(statement) and None
    return tx.execute(sqlalchemy.text(statement) if drivers.is_from("sqlalchemy", tx) else statement)


class Application:
    """Makes projections into the table `log`. `faults` has what the next insertions of some events meet."""

    def __init__(self, url, stack, is_async):
        self.faults, self._is_async = {}, is_async
        self._loop = stack.enter_context(asyncio.Runner())
        self._resources = AsyncExitStack() if is_async else ExitStack()
        stack.callback(lambda: self.wait(self._resources.aclose() if is_async else self._resources.close()))
        self._store = self.enter(self._resources, (rewind.connect_async if is_async else rewind.connect)(url))
        self._barrier = asyncio.Barrier(2) if is_async else threading.Barrier(2, timeout=WAIT_S)

    def wait(self, result):
        return self._loop.run(result) if inspect.isawaitable(result) else result

    def enter(self, stack, manager):
        async def enter():
            return await stack.enter_async_context(manager)

        return self.wait(enter()) if self._is_async else stack.enter_context(manager)

    def open(self, driver, database):
        self.begin = self.wait(driver(database, self._resources))

    def view(self, way):
        handlers = {"apply": refuse, "apply_many": self._insert} if way == "apply_many" else {"apply": self._apply}
        options = {"ordered": way != "parallel", "parallel": way == "parallel", "batch": 8} | handlers
        kind = AsyncProjection if self._is_async else Projection
        return kind(self._store, "log", CODEC, self.begin, **options)

    @contextmanager
    def running(self, *views):
        stack = AsyncExitStack() if self._is_async else ExitStack()
        try:
            yield [self.enter(stack, view) for view in views]
        finally:
            self.wait(stack.aclose() if self._is_async else stack.close())

    def _apply(self, tx, value, event):
        return self._barrier.wait() if value.n == MEETING else self._insert(tx, [(value, event)])

    def _insert(self, tx, items):
        faults = [next(self.faults.get(event[:2], iter(())), "") for _, event in items]
        if isinstance(tx, list):
            return refuse() if any(faults) else tx.extend(event[:2] for _, event in items)
        rows = [(*event[:2], fault) for (_, event), fault in zip(items, faults, strict=True)]
        return execute(tx, f"INSERT INTO log VALUES {', '.join(map(repr, rows))}")  # noqa: S608


@pytest.fixture(scope="module")
def postgresql():
    with postgresql_server() as server, psycopg.connect(server.url, autocommit=True) as admin:
        admin.execute(f"{TABLE}; {TRIGGERS}")
        yield server, admin


@pytest.fixture(scope="module")
def pgbouncer(postgresql):
    with postgresql[0].pgbouncer(sessions=3) as url:
        yield url


@pytest.fixture
def admin(postgresql):
    _, admin = postgresql
    admin.execute("DELETE FROM log; DROP TABLE IF EXISTS rewind_checkpoints; DROP VIEW IF EXISTS rewind_projections")
    return admin


@pytest.fixture
def database(request, postgresql, admin, route):  # noqa: ARG001
    return request.getfixturevalue("pgbouncer") if route == "pgbouncer" else postgresql[0].url


@pytest.fixture
def app(url, driver, monkeypatch):
    monkeypatch.setattr(following, "POLL_S", 0.005)
    monkeypatch.setattr(runner, "POLL_S", 0.005)
    monkeypatch.setattr(runner, "RETRY_MAX_S", 0.005)
    monkeypatch.setattr(backlogs, "CLAIM_PAUSE_S", 0.005)
    with ExitStack() as stack:
        yield Application(url, stack, inspect.iscoroutinefunction(driver))


@pytest.fixture
def streams(store):
    """Return a stream of each partition."""
    return list({store.partition_of(f"s{n}"): f"s{n}" for n in range(30)}.values())


def fill(store, streams):
    """Append eight events to each stream, and return the tokens."""
    return [append(store, stream, 1, 2, 3, 4).token for _ in range(2) for stream in streams]


def rows_in(connection):
    return sorted(connection.execute("SELECT stream, version FROM log").fetchall())


def blames_a_failing_event(app, way, stream, rows):
    app.faults[stream, 7] = iter(lambda: "refusal", None)

    with pytest.raises(ProjectionFailed) as caught:
        app.wait(app.view(way).catch_up())

    assert (caught.value.event[:2], dict(rows())[stream]) == ((stream, 7), 6)
    app.faults.clear()


def rebuilds(app, way, rows):
    before, view = rows(), app.view(way)

    app.wait(view.rebuild(lambda tx: execute(tx, "DELETE FROM log")))
    assert (rows(), app.wait(view.lag(timeout=WAIT_S)) > timedelta(0)) == ([], True)
    app.wait(view.catch_up())

    assert (rows(), app.wait(view.lag(timeout=WAIT_S))) == (before, timedelta(0))


@pytest.mark.parametrize("way", ["apply", "apply_many"])
@pytest.mark.parametrize("driver", ON_SQLITE)
def test_each_event_takes_effect_once_in_sqlite(store, app, streams, tmp_path, driver, way):
    def rows():
        with reader() as tx:
            return rows_in(tx)

    reader = sqlite(tmp_path / "view.db", TABLE)
    app.open(driver, f"sqlite:///{tmp_path}/view.db")
    fill(store, streams)

    blames_a_failing_event(app, way, streams[0], rows)
    with app.running(app.view(way)) as [view]:
        app.wait(view.wait_for(fill(store, streams), timeout=WAIT_S))

    assert rows() == stored(store)
    rebuilds(app, way, rows)


@pytest.mark.parametrize("way", ["apply", "apply_many"])
@pytest.mark.parametrize("driver", [file, async_file], ids=["blocking", "asyncio"])
def test_each_event_takes_effect_once_in_memory(store, app, streams, way):
    app.begin, app.faults[streams[0], 7] = Memory(list), iter(["refusal"])
    fill(store, streams)

    with pytest.raises(ProjectionFailed):
        app.wait(app.view(way).catch_up())
    app.wait(app.view(way).rebuild())
    with app.running(app.view(way), app.view(way)) as [view, _]:
        app.wait(view.wait_for(fill(store, streams), timeout=WAIT_S))

    with app.begin() as model:
        assert sorted(model) == stored(store)


def combinations():
    """Return every pair of a route, a driver and a way in half of all their combinations. A long run has the others."""
    axes = map(enumerate, (("direct", "pgbouncer"), ON_POSTGRESQL, ("apply", "apply_many", "parallel")))
    halves = [], []
    for places, case in (zip(*each, strict=True) for each in product(*axes)):
        halves[sum(places) % 2].append(case)
    return [*halves[0], *long_only(*halves[1])]


@pytest.mark.slow
@pytest.mark.parametrize(("route", "driver", "way"), combinations())
def test_each_event_takes_effect_once_in_postgresql(store, app, streams, database, admin, caplog, driver, way):
    app.open(driver, database)
    rows, (one, other) = partial(rows_in, admin), streams
    fill(store, streams)

    blames_a_failing_event(app, way, one, rows)

    for fault in "drop", "drop at the commit":
        app.faults[one, 8] = iter([fault])
        with pytest.raises(Exception, match=r"connection|conn crashed|from command .COMMIT") as caught:
            app.wait(app.view(way).catch_up())
        assert not isinstance(caught.value, rewind.RewindError), "a lost connection is blamed on no event"

    with app.running(app.view(way), app.view(way)) as [view, _]:
        app.faults |= {(one, 10): iter(["drop"]), (other, 15): iter(["drop at the commit"])}
        app.wait(view.wait_for(fill(store, streams), timeout=WAIT_S))
    assert (rows(), [list(each) for each in app.faults.values()]) == (stored(store), [[]] * 3)
    assert not [each for each in caplog.messages if "has failed" in each or "failed at" in each or "prepared" in each]

    rebuilds(app, way, rows)

    if way == "parallel":  # Neither event is applied unless both runners are in a transaction.
        with app.running(app.view(way), app.view(way)) as [view, _]:
            app.wait(view.wait_for([append(store, each, MEETING).token for each in streams], timeout=WAIT_S))


@pytest.mark.slow
@pytest.mark.parametrize("fault", [DROP, "DO 'BEGIN RAISE query_canceled; END'", "an error of begin"])
@pytest.mark.parametrize("driver", [pool, async_pool, asyncpg_engine])
@pytest.mark.parametrize("route", ["direct"])
def test_a_start_draws_no_conclusion_from_an_error_that_passes(
    store, app, streams, database, admin, monkeypatch, driver, fault
):
    async def fail_once(tx, statement, values):
        if statement not in failed:
            failed.add(statement)
            statement = refuse() if fault == "an error of begin" else fault
        return await send(tx, statement, values)

    def start():
        """Retry as a runner does, while the first use of each statement fails."""
        failed.clear()
        view = app.view("parallel")
        for attempt in count():
            try:
                app.wait(view.catch_up())
                break
            except rewind.InvalidArgument:
                raise
            except Exception:
                if attempt > len(failed):
                    raise

    app.open(driver, database)
    failed, send = set(), drivers.send
    monkeypatch.setattr(drivers, "send", fail_once)
    append(store, streams[0], 1)

    start()
    admin.execute("DROP TABLE rewind_checkpoints")
    with pytest.raises(rewind.InvalidArgument, match="was dropped"):
        start()
    admin.execute("DELETE FROM log")
    start()

    assert rows_in(admin) == stored(store)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("route", "threshold", "is_prepared"), [("direct", 5, True), ("pgbouncer", 5, False), ("pgbouncer", 0, True)]
)
def test_only_a_pooler_turns_the_default_of_prepared_statements_off(store, database, threshold, is_prepared):
    @contextmanager
    def begin():
        with connection.transaction():
            yield psycopg.ClientCursor(connection)  # It prepares nothing, so this PgBouncer can serve each case.

    seen = []
    append(store, "s", 1)

    with psycopg.connect(database, prepare_threshold=threshold) as connection:
        Projection(store, "log", CODEC, begin, lambda *_: seen.append(connection.prepare_threshold)).catch_up()

        assert (seen, connection.prepare_threshold) == ([threshold if is_prepared else None], threshold)
