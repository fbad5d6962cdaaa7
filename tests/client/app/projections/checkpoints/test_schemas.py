"""A checkpoint belongs to the PostgreSQL schema in which its read model was built."""

import json
import re
from functools import partial

import psycopg
import pytest
from app_examples.domain import CODEC, WAIT_S, append
from waiting import until

from rewind import InvalidArgument
from rewind.app import Projection

pytestmark = pytest.mark.slow

OLD_SELECTION = json.dumps({"ordered": True, "prefix": "", "types": None})


@pytest.fixture
def admin(server):
    with psycopg.connect(server, autocommit=True) as connection:
        connection.execute("DROP SCHEMA IF EXISTS public, green, api, renamed CASCADE")
        for schema, table in ("public", "log"), ("green", "log"), ("api", "sessions"):
            connection.execute(f"CREATE SCHEMA {schema}; CREATE TABLE {schema}.{table} (n int)")
        yield connection


@pytest.fixture
def make(store, server, admin):  # noqa: ARG001
    def make(path, name="orders"):
        begin = partial(psycopg.connect, server, options=f"-c search_path={path}")
        return Projection(
            store, name, CODEC, begin, lambda tx, it, _: tx.execute("INSERT INTO log VALUES (%s)", [it.n])
        )

    append(store, "s", 1)
    return make


def numbers(admin, schema):
    return sorted(n for (n,) in admin.execute(f"SELECT n FROM {schema}.log"))  # noqa: S608


@pytest.mark.parametrize(("built", "other"), [("public", "green,public"), ("green,public", "public")])
def test_each_call_from_another_schema_is_refused_and_a_new_name_is_not(store, admin, make, built, other):
    make("public", "first").rebuild(print)
    make(built).catch_up()
    token = append(store, "s", 2).token

    for call in Projection.catch_up, Projection.run, Projection.__enter__, Projection.lag:
        with pytest.raises(InvalidArgument, match=f"was built in the schema '{built.partition(',')[0]}'"):
            call(make(other))
    with pytest.raises(InvalidArgument, match="a new name and new tables"):
        make(other).wait_for(token)
    make(other, "fresh").catch_up()
    make(built).catch_up()

    assert numbers(admin, "public") == numbers(admin, "green") == [1, 2]


def test_a_rebuild_takes_the_name_over_and_ends_the_runners_of_the_old_schema(store, admin, make):
    blue = make("public").__enter__()
    until(lambda: numbers(admin, "public"))

    make("green,public").rebuild(lambda tx: tx.execute("DELETE FROM log"))
    append(store, "s", 2)
    make("green,public").catch_up()

    until(lambda: not blue.is_running)
    with pytest.raises(InvalidArgument, match="was built in the schema 'green'"):
        blue.__exit__(None)
    assert (numbers(admin, "public"), numbers(admin, "green")) == ([1], [1, 2])


def test_a_reader_with_a_schema_of_its_own_is_not_refused(store, make):
    token = append(store, "s", 2).token
    make("public").catch_up()

    make("api,public").wait_for(token, timeout=WAIT_S)

    assert not make("api,public").lag(timeout=WAIT_S)


def test_a_runner_with_a_changed_path_goes_on_in_both_advised_ways(store, admin, make):
    make("public").catch_up()
    with pytest.raises(InvalidArgument, match="begin the path with 'public'"):
        make("api,public").catch_up()

    append(store, "s", 2)
    make("public,api").catch_up()
    append(store, "s", 3)
    admin.execute(re.search("UPDATE rewind_checkpoints .*", Projection.__doc__)[0])
    make("api,public").catch_up()

    assert numbers(admin, "public") == [1, 2, 3]


def test_a_schema_that_holds_its_checkpoints_can_be_renamed(store, admin, make):
    make("green").catch_up()

    admin.execute("ALTER SCHEMA green RENAME TO renamed")
    append(store, "s", 2)
    make("renamed").catch_up()

    assert numbers(admin, "renamed") == [1, 2]


def test_a_row_without_a_record_goes_on_and_belongs_to_its_next_runner(store, admin, make):
    make("public", "first").rebuild(print)
    make("green,public").catch_up()
    admin.execute("UPDATE rewind_checkpoints SET selection = %s", [OLD_SELECTION])

    make("green,public").catch_up()  # It has no event to commit.
    with pytest.raises(InvalidArgument, match="was built in the schema 'green'"):
        make("public").catch_up()
    append(store, "s", 2)
    make("green,public").catch_up()

    assert (numbers(admin, "public"), numbers(admin, "green")) == ([], [1, 2])
