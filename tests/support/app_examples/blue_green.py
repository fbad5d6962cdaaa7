"""A service whose web and worker processes are separate, with two versions of its read model, `blue` and `green`."""

import os
import signal
import sys
from functools import cache

from fastapi import FastAPI

import rewind
from app_examples.domain import CODEC, WAIT_S, add, commands_on
from rewind.app import Projection, Workers, sqlite

store = cache(lambda: rewind.connect(timeout=WAIT_S))


def database(version):
    return sqlite("shop.db", f"CREATE TABLE IF NOT EXISTS {version} (n)")


def projection(version):
    def show(tx, value, _):
        tx.execute(f"INSERT INTO {version} VALUES (?)", (value.n,))  # noqa: S608

    return Projection(store(), version, CODEC, database(version), show)


def web(version):
    app, view, commands = FastAPI(), cache(lambda: projection(version)), cache(lambda: commands_on(store()))

    @app.post("/{number}")
    def write_and_read(number: int, timeout: float | None = None):
        try:
            view().wait_for(commands().execute(f"s{number % 7}", add(number)).token, timeout=timeout)
        except rewind.DeadlineExceeded:
            return "nobody runs the projection"
        with database(version)() as tx:
            return tx.execute(f"SELECT count(*) FROM {version} WHERE n = ?", (number,)).fetchone()[0]  # noqa: S608

    return app


blue, green = web("blue"), web("green")

if __name__ == "__main__":
    if sys.argv[1] == "catch-up":
        projection("green").catch_up()
    else:
        workers = Workers(*map(projection, sys.argv[1:]))
        signal.signal(signal.SIGTERM, lambda *_: workers.stop())
        os.write(1, b"ready\n")
        workers.run()
    store().close()
