"""A projection: the bank's accounts as a table in SQLite, with each event applied exactly once.

The table and its checkpoint change in the same transaction. So this program may be killed at any point, and may run
several times at once. Run it beside `bank.py`:

    python client/examples/projection.py accounts.sqlite
    sqlite3 accounts.sqlite "SELECT * FROM accounts"
"""

import argparse
from contextlib import suppress
from sqlite3 import Connection

from bank import CODEC, CONTEXT, Booking, change

import rewind
from rewind.app import Erased, Projection, Tombstone, sqlite

PREFIX = "account-"
SCHEMA = "CREATE TABLE IF NOT EXISTS accounts (name TEXT PRIMARY KEY, cents INTEGER NOT NULL, events INTEGER NOT NULL)"
ADD = """
INSERT INTO accounts VALUES (?, ?, 1)
ON CONFLICT (name) DO UPDATE SET cents = cents + excluded.cents, events = events + 1
"""


def book(tx: Connection, value: Booking | Erased | Tombstone, event: rewind.Event) -> None:
    """Add a booking to its account's row."""
    name = event.stream.removeprefix(PREFIX)
    if isinstance(value, Booking):
        tx.execute(ADD, (name, change(value)))
    elif isinstance(value, Tombstone) and value.type != "$truncated" and not value.fields:
        # The account is to be forgotten, and its row is a copy. If only some fields were erased, the amounts stay.
        tx.execute("DELETE FROM accounts WHERE name = ?", (name,))


def main(arguments: list[str] | None = None) -> None:
    """Catch up, then follow until interrupted."""
    parser = argparse.ArgumentParser(description="Keep a table of the bank's accounts in SQLite.")
    parser.add_argument("database", help="the file; it is made if it is not there")
    parser.add_argument("--servers", default="127.0.0.1:7070", help="addresses of nodes, separated by commas")
    parser.add_argument("--once", action="store_true", help="end as soon as the table is up to date")
    options = parser.parse_args(arguments)

    with rewind.connect(options.servers) as store:
        store.create_context(CONTEXT, ordered=True)  # if the bank has not done so yet
        database = sqlite(options.database, SCHEMA)
        accounts = Projection(store.with_context(CONTEXT), "accounts", CODEC, database, book, prefix=PREFIX)
        accounts.catch_up()
        print("the table is up to date", flush=True)
        if not options.once:
            accounts.run()


if __name__ == "__main__":
    with suppress(KeyboardInterrupt):
        main()
