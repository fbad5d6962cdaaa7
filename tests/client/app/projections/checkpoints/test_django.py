"""Read models in Django's ORM, on SQLite and on PostgreSQL."""

import os
import signal
import sqlite3
from contextlib import closing, contextmanager, suppress
from datetime import UTC, datetime, timedelta

import django
import psycopg
import pytest
from app_examples.domain import CODEC, WAIT_S, Added, append, commands_on, refuse
from django.conf import settings
from django.db import IntegrityError, connections, models, transaction
from django.db.backends.signals import connection_created
from waiting import until

import rewind
from rewind import InvalidArgument
from rewind.app import Projection, ProjectionFailed, Reactor, Timer, Timers, django_atomic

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

    return lambda apply=create, **options: Projection(store, "lines", CODEC, django_atomic(), apply, **options)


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
def test_an_event_whose_changes_django_would_drop_fails(store, lines, make, mistake):
    def apply(tx, value, _):
        made = mistake if value.n == 3 else None
        with suppress(IntegrityError):
            lines.create(n=1 if made == "caught" else value.n, parent_id=99 if made == "deferred" else None)
        if made == "closed":
            tx.close()  # as `close_old_connections` does

    append(store, "s", 1, 2, 3, 4)

    with pytest.raises(ProjectionFailed, match="event 3 of"):
        make(apply).catch_up()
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
def test_it_works_inside_the_transaction_of_a_test_case(store, lines, make):
    token, view = append(store, "s", 1).token, make()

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
