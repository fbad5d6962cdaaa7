"""Read models in Django's ORM, on SQLite and on PostgreSQL."""

import asyncio
import os
import signal
import sqlite3
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from datetime import UTC, datetime, timedelta
from types import ModuleType

import django
import psycopg
import pytest
from app_examples.domain import CODEC, WAIT_S, Added, append, commands_on, refuse
from asgiref.sync import sync_to_async
from django.conf import settings
from django.core.handlers.asgi import ASGIHandler
from django.db import IntegrityError, OperationalError, connections, models, transaction
from django.db.backends.signals import connection_created
from django.http import StreamingHttpResponse
from django.test import override_settings
from django.urls import path
from waiting import until, until_async

import rewind
from rewind import InvalidArgument
from rewind.app import AsyncProjection, Projection, ProjectionFailed, Reactor, Timer, Timers, django_atomic

VENDORS = "postgresql", "pool of one"
BOTH = pytest.mark.parametrize("vendor", ["sqlite", pytest.param("postgresql", marks=pytest.mark.slow)])


@pytest.fixture(scope="module")
def model():
    if not settings.configured:
        settings.configure()
        django.setup()

    class Line(models.Model):  # noqa: DJ008 - never shown
        n = models.IntegerField(unique=True)
        parent = models.ForeignKey("self", models.CASCADE, to_field="n", null=True)

        class Meta:
            app_label = "shop"

    return Line


@pytest.fixture
def vendor():
    return "sqlite"


@pytest.fixture
def lines(request, model, vendor, tmp_path, monkeypatch):
    """Make an empty database the default one, and return the model's manager."""
    database = {"ENGINE": "django.db.backends.sqlite3", "NAME": tmp_path / "shop.db"}
    database["OPTIONS"] = {"transaction_mode": "IMMEDIATE"}
    if vendor != "sqlite":
        host = request.getfixturevalue("server").partition("host=")[2]
        database = {"ENGINE": "django.db.backends.postgresql", "NAME": "postgres", "USER": "test", "HOST": host}
        database["OPTIONS"] = {"pool": {"min_size": 1}} if vendor == "pool of one" else {}
    monkeypatch.setitem(
        connections.settings, "default", connections.configure_settings({"default": database})["default"]
    )
    connections["default"] = connection = connections.create_connection("default")
    with connection.schema_editor() as editor:
        editor.execute("DROP TABLE IF EXISTS rewind_checkpoints")
        editor.execute("DROP TABLE IF EXISTS shop_line")
        editor.create_model(model)
    yield model.objects
    connection.close()
    if vendor == "pool of one":
        connection.close_pool()
    del connections["default"]


@pytest.fixture
def make(store, lines):
    def create(_, value, __):
        lines.create(n=value.n)

    def make(apply=create, begin=None, name="lines", **options):
        return Projection(store, name, CODEC, begin or django_atomic(), apply, **options)

    return make


@contextmanager
def wrapped():
    with django_atomic()() as tx:
        yield tx


BEGINS = pytest.mark.parametrize("begin", [None, wrapped], ids=["plain", "wrapped"])


def numbers(lines):
    return sorted(lines.values_list("n", flat=True))


@pytest.mark.slow
@BOTH
def test_rivals_apply_each_event_once_and_close_their_connections(store, lines, make, caplog):
    used, failing = set(), [7]

    def apply(tx, value, _):
        used.add(tx)
        lines.create(n=value.n)
        if value.n in failing:
            refuse(failing.pop())

    token = append(store, "s", *range(20)).token
    assert make().lag(timeout=WAIT_S) > timedelta(0)

    with make(apply, batch=3), make(apply, batch=5) as view:
        view.wait_for(token, timeout=WAIT_S)

    assert (numbers(lines), view.lag(timeout=WAIT_S)) == (list(range(20)), timedelta(0))
    assert {each.connection for each in used} == {None}
    assert "has created the table" not in caplog.text


@BOTH
@pytest.mark.parametrize("mistake", ["caught", "deferred", "closed"])
@BEGINS
def test_an_event_whose_changes_django_would_drop_fails(store, lines, make, mistake, begin):
    def apply(tx, value, _):
        made = mistake if value.n == 3 else None
        with suppress(IntegrityError):
            lines.create(n=1 if made == "caught" else value.n, parent_id=99 if made == "deferred" else None)
        if made == "closed":
            tx.close()  # as `close_old_connections` does

    append(store, "s", 1, 2, 3, 4)

    with pytest.raises(ProjectionFailed, match="event 3 of"):
        make(apply, begin).catch_up()
    assert numbers(lines) == [1, 2]


@BOTH
def test_an_error_that_is_caught_around_a_savepoint_is_no_failure(store, lines, make):
    def apply(_, value, __):
        with suppress(IntegrityError), transaction.atomic():
            lines.create(n=value.n)

    append(store, "s", 1, 1, 2)

    make(apply).catch_up()

    assert numbers(lines) == [1, 2]


@BOTH
@BEGINS
def test_it_works_inside_the_transaction_of_a_test_case(store, lines, make, begin):
    token, view = append(store, "s", 1).token, make(begin=begin)

    for _ in range(2):
        with transaction.atomic():
            assert view.lag() > timedelta(0)
            view.catch_up()
            view.wait_for(token)
            assert (numbers(lines), view.lag()) == ([1], timedelta(0))
            transaction.set_rollback(True)

    assert numbers(lines) == []


def test_a_failing_commit_hook_is_reported_and_repeats_no_event(store, lines, make):
    append(store, "s", 1, 2)

    with pytest.raises(ZeroDivisionError):
        make(lambda _, value, __: lines.create(n=value.n) and transaction.on_commit(lambda: 1 / 0)).catch_up()
    make().catch_up()

    assert numbers(lines) == [1, 2]


def test_a_rebuild_that_django_would_roll_back_raises(store, lines, make):
    append(store, "s", 1)
    make().catch_up()

    with pytest.raises(InvalidArgument, match="marked the transaction"):
        make().rebuild(lambda _: lines.all().delete() and transaction.set_rollback(True))
    make().rebuild(lambda _: lines.all().delete())

    assert (numbers(lines), make().lag() > timedelta(0)) == ([], True)


def test_the_lag_is_known_while_a_writer_holds_sqlite(store, make, tmp_path):
    make().catch_up()
    append(store, "s", 1)

    with closing(sqlite3.connect(tmp_path / "shop.db")) as writer:
        writer.execute("BEGIN IMMEDIATE")
        assert make().lag() > timedelta(0)


@pytest.mark.slow
@pytest.mark.parametrize("vendor", ["postgresql"])
def test_a_connection_that_the_server_has_closed_is_replaced(store, server, lines, make):
    with make() as view, psycopg.connect(server, autocommit=True) as admin:
        view.wait_for(append(store, "s", 1).token, timeout=WAIT_S)
        admin.execute(
            "SELECT pg_terminate_backend(pid, 60000) FROM pg_stat_activity "
            "WHERE pid <> pg_backend_pid() AND backend_type = 'client backend'"
        )
        view.wait_for(append(store, "s", 2).token, timeout=WAIT_S)
        until(lambda: not view.error)

    view.catch_up()  # The server has closed this thread's connection too.
    assert numbers(lines) == [1, 2]


@pytest.mark.usefixtures("lines")
def test_a_projection_works_with_the_default_database(store):
    def show(_, value, event):
        created.append({"id": event.stream, "buyer": value.n})

    created = []
    view = Projection(store, "orders", CODEC, django_atomic(), show, prefix="order-")
    append(store, "order-1", 7)

    view.catch_up()

    assert created == [{"id": "order-1", "buyer": 7}]


@pytest.mark.usefixtures("lines")
def test_mistakes_are_refused(store, monkeypatch):
    with pytest.raises(InvalidArgument, match="has no 'other'"):
        django_atomic("other")
    with pytest.raises(InvalidArgument, match="give django_atomic"):
        Projection(store, "lines", CODEC, transaction.atomic, refuse).catch_up()
    monkeypatch.setitem(connections["default"].settings_dict, "AUTOCOMMIT", value=False)
    with pytest.raises(InvalidArgument, match="AUTOCOMMIT"):
        django_atomic()


@pytest.fixture
def opened(lines):  # noqa: ARG001
    """Collect the connections that are opened from now on."""
    found = []

    def collect(connection, **_):
        found.append(connection)

    connection_created.connect(collect)
    yield found
    connection_created.disconnect(collect)


@pytest.mark.slow
@pytest.mark.parametrize("vendor", ["postgresql"])
def test_a_transaction_that_loses_its_connection_raises_without_waiting_for_another(opened):
    with pytest.raises(OperationalError), django_atomic()() as tx:
        tx.cursor().execute("SELECT pg_terminate_backend(pg_backend_pid())")

    assert opened == []


def test_no_thread_of_ours_leaves_a_connection_behind(store, lines, opened, tmp_path):
    @contextmanager
    def begin():
        with transaction.atomic():
            yield connections["default"].connection

    def decide(*_):
        return [Added(lines.count())]

    commands, now, own = commands_on(store), datetime.now(UTC), connections["default"].connection
    token = commands.execute("s", lambda _: [Added(1), Timer("t", now)]).token

    assert Timers(commands, {"t": decide}, tmp_path / "timers.db", prefix="s").fire_due(now) == 1
    with Reactor(commands, "r", CODEC, lambda *_: {"target": decide}, after=None, prefix="s") as reactor:
        reactor.catch_up()
    with Projection(store, "lines", CODEC, begin, decide) as view:
        view.wait_for(token, timeout=WAIT_S)

    assert {each.connection for each in opened} == {None}
    assert connections["default"].connection is own


@BOTH
def test_a_wait_in_a_snapshot_is_refused_with_its_cause(store, make, vendor):
    with transaction.atomic(), connections["default"].cursor() as cursor:
        if vendor == "postgresql":
            cursor.execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ")
        with pytest.raises(rewind.DeadlineExceeded, match=r"on_commit.*non_atomic_requests"):
            make().wait_for(append(store, "s", 1).token)


@pytest.mark.slow
@pytest.mark.parametrize("vendor", ["postgresql"])
def test_a_wait_goes_on_with_read_committed_and_opens_few_connections(store, make, opened):
    token = append(store, "s", 1).token

    with transaction.atomic(), pytest.raises(rewind.DeadlineExceeded, match="is behind"):
        make().wait_for(token, timeout=0.1)
    with pytest.raises(rewind.DeadlineExceeded, match="is behind"):
        make().wait_for(token, timeout=1)

    assert len(opened) <= 2


@pytest.mark.slow
@pytest.mark.parametrize("vendor", ["pool of one"])
def test_a_caller_reads_on_its_pooled_connection_and_loses_it_only_if_it_hangs(store, lines, make):
    token, view, own = append(store, "s", 1).token, make(), connections["default"].connection
    view.catch_up()

    view.wait_for(token)
    assert (view.lag(), connections["default"].connection) == (timedelta(0), own)
    os.kill(backend := own.info.backend_pid, signal.SIGSTOP)
    try:
        with pytest.raises(rewind.DeadlineExceeded, match="database has not answered"):
            view.lag(timeout=0.1)
    finally:
        os.kill(backend, signal.SIGCONT)

    assert numbers(lines) == [1]


def test_after_commit_waits_for_the_callers_transaction(store, lines, make):
    calls = []
    append(store, "s", 1)

    for is_kept in (False, True):
        with transaction.atomic():
            make(after_commit=calls.append).catch_up()
            assert calls == []
            transaction.set_rollback(not is_kept)

    assert (len(calls), numbers(lines)) == (1, [1])


@BOTH
def test_a_begin_that_wraps_it_may_yield_a_buffer_and_write_that_at_its_end(store, lines, make):
    @contextmanager
    def buffered():
        with django_atomic()():
            yield (rows := [])
            lines.bulk_create(rows)

    def view():
        return make(lambda rows, value, _: rows.append(lines.model(n=value.n)), buffered)

    view().rebuild(lambda _: lines.all().delete())
    with view():
        view().wait_for(append(store, "s", 1, 2).token, timeout=WAIT_S)
    append(store, "s", 3, 1, 4)

    with pytest.raises(ProjectionFailed, match="event 4 of"):
        view().catch_up()
    assert numbers(lines) == [1, 2, 3]


def test_a_begin_that_hides_its_database_is_refused(make):
    @contextmanager
    def unnamed():
        with transaction.atomic():
            yield connections["default"]

    @contextmanager
    def foreign():
        with django_atomic()(), closing(sqlite3.connect(":memory:")) as other:
            yield other

    for begin, text in (unnamed, "give django_atomic"), (foreign, "no other connection"):
        with pytest.raises(InvalidArgument, match=text):
            make(begin=begin).catch_up()


@BOTH
def test_bulk_create_gets_a_series_and_its_failure_is_blamed_on_one_event(store, lines, make):
    def create_many(_, items):
        sizes.append(len(lines.bulk_create(lines.model(n=value.n) for value, _ in items)))

    sizes, view = [], make(refuse, apply_many=create_many)
    append(store, "s", 1, 2, 3)
    view.catch_up()
    append(store, "s", 4, 2, 5)

    with pytest.raises(ProjectionFailed, match="event 5 of"):
        view.catch_up()
    assert (sizes[0], numbers(lines)) == (3, [1, 2, 3, 4])


@pytest.mark.slow
@pytest.mark.parametrize("vendor", VENDORS)
def test_parallel_runners_work_at_the_same_time_through_a_begin_that_wraps_it(store, lines, make):
    barrier, streams = threading.Barrier(2, timeout=WAIT_S), {store.partition_of(f"s{n}"): f"s{n}" for n in range(20)}

    def meet(_, value, __):
        barrier.wait()
        lines.create(n=value.n)

    connections["default"].close()
    one, other = (make(meet, wrapped, ordered=False, parallel=True) for _ in range(2))
    with one, other:
        for token in [append(store, stream, n).token for n, stream in streams.items()]:
            one.wait_for(token, timeout=WAIT_S)

    assert numbers(lines) == [1, 2]


@pytest.mark.slow
@pytest.mark.parametrize("vendor", ["pool of one"])
@BEGINS
def test_running_projections_and_waiting_views_leave_each_other_their_connections(store, lines, make, begin):
    def request():
        with closing(connections["default"]):
            lines.count()  # The view now holds the pool's own connection.
            token = append(store, "s", 1).token
            for name in names:
                make(begin=begin, name=name).wait_for(token, timeout=WAIT_S)

    pool, names = connections["default"].pool, "abc"
    connections["default"].close()
    with ExitStack() as running, ThreadPoolExecutor(1) as threads:
        for name in names:
            view = running.enter_context(make(lambda *_: None, begin, name))
            until(lambda: view._runner.access.shared_poll.runner_at is not None)  # noqa: B023
        threads.submit(request).result()
        assert pool.max_size == 4

    assert pool.max_size == 1


@pytest.mark.slow
@pytest.mark.parametrize("vendor", ["pool of one"])
def test_a_projection_ends_quietly_after_its_pool_was_closed(store, make, caplog):
    connections["default"].close()

    with make() as view:
        view.wait_for(append(store, "s", 1).token, timeout=WAIT_S)
        connections["default"].close_pool()

    assert (view.error, caplog.messages) == (None, [])


@pytest.mark.parametrize("vendor", ["sqlite", *(pytest.param(each, marks=pytest.mark.slow) for each in VENDORS)])
@BEGINS
def test_a_live_page_under_asgi_gets_changes_and_ends_when_the_browser_leaves(store, url, lines, make, begin):
    async def browse():
        async def live(_):
            async def updates():
                async for _ in view.changes(timeout=WAIT_S):
                    yield f"{await lines.acount()}"

            await lines.acount()  # With a pool of one, the request now holds the only connection for views.
            await view.wait_for(first.token, timeout=WAIT_S)
            lags.append(await view.lag(timeout=WAIT_S))
            return StreamingHttpResponse(updates())

        async def send(message):
            bodies.extend(filter(None, [message.get("body")]))

        urls.urlpatterns, incoming = [path("live", live)], asyncio.Queue()
        incoming.put_nowait({"type": "http.request"})
        async with rewind.connect_async(url) as own:
            view = AsyncProjection(own, "lines", CODEC, begin or django_atomic(), refuse)
            scope = {"type": "http", "method": "GET", "path": "/live", "headers": []}
            request = asyncio.create_task(ASGIHandler()(scope, incoming.get, send))
            await until_async(lambda: bodies)
            append(store, "s", 2)
            await until_async(lambda: len(bodies) == 2)
            incoming.put_nowait({"type": "http.disconnect"})
            await request
            await until_async(lambda: not own._engine.core.subscriptions.active)

    urls, bodies, lags, first = ModuleType("urls"), [], [], append(store, "s", 1)
    connections["default"].close()

    with override_settings(ROOT_URLCONF=urls), make():
        asyncio.run(browse())

    assert (bodies, lags) == ([b"1", b"2"], [timedelta(0)])


@pytest.mark.asyncio
@BEGINS
async def test_asyncio_cannot_run_it(url, make, begin):  # noqa: ARG001
    async with rewind.connect_async(url) as own:
        for call in "catch_up", "run", "__aenter__", "rebuild":
            view = AsyncProjection(own, "lines", CODEC, begin or django_atomic(), refuse)
            with pytest.raises(InvalidArgument, match="use Projection"):
                await getattr(view, call)(*[refuse] * (call == "rebuild"))


@pytest.mark.slow
@pytest.mark.parametrize("vendor", ["postgresql"])
@pytest.mark.usefixtures("lines")
def test_asyncio_calls_end_and_free_the_thread_of_the_request_although_the_database_hangs(url):
    async def main():
        async with rewind.connect_async(url) as own:
            with pytest.raises(rewind.DeadlineExceeded):
                await AsyncProjection(own, "lines", CODEC, django_atomic(), refuse).lag(timeout=0.1)
        return await sync_to_async(answers.is_set)()

    def hang(**_):
        answers.wait(WAIT_S)
        answers.set()

    answers = threading.Event()
    connection_created.connect(hang)
    try:
        assert not asyncio.run(main())
    finally:
        answers.set()
        connection_created.disconnect(hang)
