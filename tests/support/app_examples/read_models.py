"""A program that starts projections on SQLite, PostgreSQL and Django, and prints what each has, or its error.

Arguments: the store's URL, a folder, PostgreSQL's URL, and `catch_up`, `run` or `rebuild`. It runs on 0.9.0 too.
"""

import json
import sys
from contextlib import closing
from functools import partial

import psycopg
from django.conf import settings
from waiting import until

import rewind
from app_examples.domain import CODEC, WAIT_S, Added
from rewind.app import Projection, django_atomic, sqlite


def execute(tx, statement):
    with closing(tx.cursor()) as cursor:
        cursor.execute(statement)
        return cursor.description and [row[0] for row in cursor.fetchall()]


def project(store, begin, prefix, how):
    def apply(tx, value, _):
        if isinstance(value, Added):
            execute(tx, f"INSERT INTO {table} VALUES ({value.n})")  # noqa: S608

    view = Projection(store, table := f"numbers_{prefix}", CODEC, begin, apply, prefix=prefix)
    with begin() as tx:
        execute(tx, f"CREATE TABLE IF NOT EXISTS {table} (n int)")
    try:
        if how == "rebuild":
            view.rebuild(lambda tx: execute(tx, f"DELETE FROM {table}"))  # noqa: S608
        if how == "run":
            with view:
                until(lambda: not view.is_running or not view.lag(timeout=WAIT_S))
        view.catch_up()
    except rewind.RewindError as error:
        return type(error).__name__
    with begin() as tx:
        return execute(tx, f"SELECT n FROM {table} ORDER BY n")  # noqa: S608


def main(url, folder, postgresql, how):
    database = {"ENGINE": "django.db.backends.sqlite3", "NAME": f"{folder}/django.db"}
    settings.configure(DATABASES={"default": database | {"OPTIONS": {"transaction_mode": "IMMEDIATE"}}})
    begins = sqlite(f"{folder}/view.db"), partial(psycopg.connect, postgresql), django_atomic()
    with rewind.connect(url, timeout=WAIT_S) as store:
        json.dump([[project(store, begin, prefix, how) for prefix in ("", "even")] for begin in begins], sys.stdout)


if __name__ == "__main__":
    main(*sys.argv[1:])
