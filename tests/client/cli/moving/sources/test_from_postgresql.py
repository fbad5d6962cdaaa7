"""Imports from a real PostgreSQL: it must not suffer, and `verified` must be true."""

# ruff: noqa: S608 - the statements are the tests' own

import json
import os
import re
import signal
from concurrent.futures import ThreadPoolExecutor
from itertools import count

import psycopg
import pytest
from real_nodes.keyed_cluster import command
from waiting import until

from rewind import NewEvent

pytestmark = pytest.mark.slow

QUERY = "--query", "select * from events -- 100 % of them"


@pytest.fixture
def source(server, database):
    """Return the arguments for a table of 20 rows in five streams, each row in a block of its own."""
    database.execute("""
        create table events (stream text, version int, position bigint, type text default 'T', data jsonb default '{}')
            partition by range (position);
        create table older partition of events for values from (minvalue) to (100000);
        insert into events select 's' || n % 5, 1 + n / 5, (n - 1) * 2000 from generate_series(0, 19) n
    """)
    return server.url, *QUERY


def end():
    os.kill(os.getpid(), signal.SIGTERM)


def test_a_pooled_session_is_left_as_it_was(run, server, source, before):
    state = "select name, setting from pg_settings union select name, statement from pg_prepared_statements"
    passes = count()
    before("_import_changes", lambda: next(passes) == 8 and end())
    with server.pgbouncer() as url, psycopg.connect(url, autocommit=True, application_name="shop") as application:
        settings = set(application.execute(state))

        run(url, *source[1:], "--follow")

        assert set(application.execute(state)) == settings
        application.execute("insert into events values ('new', 1, 1)")


def test_no_transaction_is_open_while_rewind_is_written(run, database, source, before):
    before("_import_rows", lambda: database.execute("create table newer partition of events default"))

    assert "20 rows in 5 streams" in run(*source)


def test_a_context_with_retention_is_refused(run, store, context, source):
    store.set_retention(context, max_age=None, max_events=1)

    assert "has retention" in run(*source, "--follow", code=1)
    assert not list(store.streams())


def test_a_row_that_was_changed_after_its_copy_gets_into_a_new_context(run, store, context, database, source):
    run(*source)
    database.execute("update events set data = '1' where position = 0")
    assert "a new context" in run(*source, code=1)

    new = store.with_context(store.create_context(f"{context}-2", ordered=True).name)
    run(*source, into=f"{context}-2")

    assert [next(each.read("s1")).data for each in (store, new)] == [b"{}", b"1"]
    assert len(list(new.read_all())) == len(list(store.read_all())) == 20


def test_an_update_during_an_import_is_noticed_and_a_check_names_its_stream(run, store, database, source, before):
    before("_import_rows", lambda: database.execute("update events set data = '1' where position = 0"))
    run(*source, code=3)
    database.execute("delete from events where stream = 's2'; insert into events values ('s5', 1, 1)")

    output = run(*source, "--check", code=1)

    assert [each for each in range(6) if f"'s{each}'" in output] == [1, 2, 5]
    assert len(list(store.read_all())) == 20


@pytest.mark.parametrize(
    ("change", "error"),
    [
        ("update events set data = '1' where position = 0", "from 0 to 1023 was changed"),
        ("delete from events where position < 0", "from -2048 to -1025 was changed"),
        ("insert into events values ('s1', 1, 50000)", "repeats a version"),
        ("insert into events values ('s1', 6, 50000)", "lacks version 5"),
    ],
)
def test_a_change_just_before_the_signal_ends_a_follower(run, database, source, before, change, error):
    before("follow", lambda: (database.execute(change), end()))

    assert error in run(*source, "--follow", code=1)


@pytest.mark.parametrize("table", ["events", "older"])
def test_a_follower_waits_for_an_open_write_and_takes_its_old_position(run, store, server, source, before, table):
    with psycopg.connect(server.url) as slow:
        slow.execute(f"insert into {table} values ('late', 1, 1)")
        run(*source, code=3)
        rounds = count()
        before("follow", end)
        before("_is_quiet", lambda: next(rounds) == 5 and slow.commit())

        lines = [json.loads(line) for line in run(*source, "--follow", "--json").splitlines() if line[0] == "{"]

    assert list(dict.fromkeys(line["kind"] for line in lines)) == ["following", "ending", "verified"]
    assert (lines[-1]["rows"], store.version("late")) == (21, 1)


def test_a_signal_cancels_a_running_pass_and_a_second_one_aborts(run, server, database, source, before):
    def signal_each_blocked_query():
        seen = set()
        for _ in range(2):
            blocked = "select virtualtransaction from pg_locks where not granted"
            until(lambda blocked=blocked: set(database.execute(blocked)) - seen, "another query is blocked")
            seen.update(database.execute(blocked))
            end()

    with ThreadPoolExecutor() as pool, psycopg.connect(server.url) as blocker:
        before("follow", lambda: blocker.execute("lock table events"))
        signalling = pool.submit(signal_each_blocked_query)

        assert "ending" in run(*source, "--follow", code=130)
        signalling.result()


@pytest.mark.parametrize(
    "value", ["'infinity'::float", "interval '1 month'", "'NaN'::numeric", "array['infinity'::date]"]
)
def test_a_value_that_json_lacks_is_refused_with_its_row_and_column(run, source, value):
    output = run(source[0], "--query", f'select *, {value} as "a ""b" from events', code=1)

    assert "position -2000, stream 's0': column 'a \"b': JSON has no value like" in output


def test_the_usual_timeouts_do_not_end_an_import(run, database, source, before):
    others = "select pg_terminate_backend(pid, 60000) from pg_stat_activity where application_name = 'rewind import'"
    before("_import_rows", lambda: database.execute(others))  # as `idle_session_timeout` does
    names = "statement_timeout", "lock_timeout", "idle_in_transaction_session_timeout"
    url = source[0] + ("&" if "?" in source[0] else "?") + "options=" + "%20".join(f"-c{n}%3D60s" for n in names)
    are_off = " and ".join(f"current_setting('{name}') = '0'" for name in names)

    assert "20 rows" in run(url, "--query", f"select * from events where {are_off}")


def test_a_follower_goes_on_after_its_table_is_rewritten(run, server, database, source, before):
    def commit_once_it_blocks():
        until(lambda: database.execute("select 1 from pg_locks where not granted").fetchall(), "a query waits")
        migration.commit()

    with ThreadPoolExecutor() as pool, psycopg.connect(server.url) as migration:
        passes = count()
        before("follow", lambda: migration.execute("alter table events alter version type bigint"))
        before("follow", lambda: pool.submit(commit_once_it_blocks))
        before("_import_changes", lambda: next(passes) == 1 and end())

        assert "20 rows" in run(*source, "--follow")


def test_an_array_does_not_lose_its_bounds(run, source):
    assert "index 1" in run(source[0], "--query", "select *, '[0:1]={7,8}'::int[] as a from events", code=1)


def test_a_large_object_is_not_stored_as_its_number(run, source):
    assert 'lo_get("body")' in run(source[0], "--query", "select *, 16400::oid as body from events", code=1)


def test_times_of_day_stay_exact(run, store, source):
    run(source[0], "--query", "select *, time '24:00' as a, timetz '12:00+00:19:32' as b from events")

    assert {(each.metadata["a"], each.metadata["b"]) for each in store.read_all()} == {
        ("24:00:00", "12:00:00+00:19:32")
    }


def test_row_security_that_would_hide_rows_is_an_error(run, database, source):
    database.execute("""
        create role reader login; grant usage on schema public to reader; grant select on events to reader;
        alter table events enable row level security; create policy some_rows on events using (stream = 's1')
    """)

    assert "row-level security" in run(source[0].replace("test@", "reader@"), *QUERY, code=1)


@pytest.mark.parametrize("start", ["postgresql://u:{}", "postgresql://u:%zz{}", "postgresql://u:{}/x", "mysql://u:{}"])
def test_no_error_shows_the_password(run, server, start):
    assert "hidden" not in run(start.format("hidden") + f"@/postgres?host={server.directory}", *QUERY, code=1)


def test_an_existing_group_and_the_loss_of_order_are_named(run, memory, store, source):
    unordered = store.with_context("default")
    with unordered.group("mailer"):
        until(unordered.groups, "the group exists")

    assert "act on them again: 'mailer'" in run(*source, into="default", code=1)
    assert not list(unordered.read_all())
    output = run(*source, "--to-groups", into="default")

    assert "order across streams is not kept" in output
    reset = ("group", "reset", "mailer", "--to", re.search(r"checkpoint:? (\S+)", output)[1])
    assert command("--servers", memory.url, *reset).code == 0
    unordered.append("s1", NewEvent("New", b""))
    with unordered.group("mailer") as group:
        assert next(iter(group)).event.type == "New"


def test_a_standby_can_be_copied_but_not_followed(run, server, source):
    (server.directory / "data/standby.signal").touch()
    (server.directory / "data/standby.signal").chmod(0o666)
    server.control("restart")
    try:
        assert "needs the primary" in run(*source, "--follow", code=1)
        run(*source)
    finally:
        server.control("promote")
