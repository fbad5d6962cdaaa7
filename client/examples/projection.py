"""A projection: the bank's accounts as a table in SQLite, with each event applied exactly once.

The table and its checkpoint change in the same transaction, so they always agree, even if this program is killed at any
point and run again.

First it catches up; then it follows what comes. `poll` returns the events that have arrived, so a transaction has one
event while there are few, and many under load. Run it beside `bank.py`:

    python client/examples/projection.py accounts.sqlite
    sqlite3 accounts.sqlite "SELECT * FROM accounts"
"""

import argparse
import json
import sqlite3
from collections.abc import Sequence
from contextlib import closing
from itertools import islice

import rewind
from rewind import Event

CONTEXT = "bank"
PREFIX = "account-"
SIGNS = {"Opened": 1, "Deposited": 1, "Withdrawn": -1}
TYPES = [*SIGNS, "$deleted", "$erased"]  # A filter passes only the tombstones that it names.
TRANSACTION_EVENTS_MAX = 1000  # each transaction waits for the disk, whatever its size

SCHEMA = """
CREATE TABLE IF NOT EXISTS accounts (name TEXT PRIMARY KEY, cents INTEGER NOT NULL, events INTEGER NOT NULL);
CREATE TABLE IF NOT EXISTS progress (row INTEGER PRIMARY KEY CHECK (row = 1), checkpoint TEXT);
INSERT OR IGNORE INTO progress VALUES (1, NULL);
"""
ADD = """
INSERT INTO accounts VALUES (?, ?, 1)
ON CONFLICT (name) DO UPDATE SET cents = cents + excluded.cents, events = events + 1
"""
MOVE_ON = "UPDATE progress SET checkpoint = ? WHERE checkpoint IS ?"


class AnotherProjectionError(Exception):
    """Another process has advanced the table's checkpoint."""


class Accounts:
    """The table, and the checkpoint that says how far it has got; None at the very beginning."""

    def __init__(self, database: sqlite3.Connection) -> None:
        self._database = database
        database.executescript(SCHEMA)
        (self.checkpoint,) = database.execute("SELECT checkpoint FROM progress").fetchone()

    def take(self, events: Sequence[Event], checkpoint: str) -> None:
        """Apply events and store the checkpoint that includes them, in one transaction."""
        with self._database:  # commits at the end, or rolls back on an error
            for event in events:
                name = event.stream.removeprefix(PREFIX)
                if event.is_tombstone:  # The account is to be forgotten, and its row is a copy.
                    self._database.execute("DELETE FROM accounts WHERE name = ?", (name,))
                elif not event.erased:
                    self._database.execute(ADD, (name, SIGNS[event.type] * json.loads(event.data)["cents"]))
            if self._database.execute(MOVE_ON, (checkpoint, self.checkpoint)).rowcount != 1:
                raise AnotherProjectionError("another program has moved this table on; let one of them keep it")
        self.checkpoint = checkpoint


def catch_up(accounts: Accounts, store: rewind.Store) -> int:
    """Apply all existing events, and return how many there were."""
    count = 0
    events = store.read_all(after=accounts.checkpoint, types=TYPES, prefix=PREFIX)
    while batch := list(islice(events, TRANSACTION_EVENTS_MAX)):
        accounts.take(batch, events.checkpoint)
        count += len(batch)
    return count


def follow(accounts: Accounts, store: rewind.Store) -> None:
    """Apply new events as they arrive, without end."""
    with store.subscribe(after=accounts.checkpoint, types=TYPES, prefix=PREFIX) as subscription:
        while True:
            events = subscription.poll(max_events=TRANSACTION_EVENTS_MAX, timeout=1.0)
            checkpoint = subscription.checkpoint  # it also moves past the events that the filter leaves out
            if checkpoint != accounts.checkpoint:
                accounts.take(events, checkpoint)
            for event in events:
                print(f"{event.stream} version {event.version}: {event.type}", flush=True)


def main(arguments: list[str] | None = None) -> None:
    """Catch up, then follow until interrupted."""
    parser = argparse.ArgumentParser(description="Keep a table of the bank's accounts in SQLite.")
    parser.add_argument("database", help="the file; it is made if it is not there")
    parser.add_argument("--servers", default="127.0.0.1:7070", help="addresses of nodes, separated by commas")
    parser.add_argument("--once", action="store_true", help="end as soon as the table is up to date")
    options = parser.parse_args(arguments)

    with rewind.connect(options.servers) as store:
        store.create_context(CONTEXT, ordered=True)  # if the bank has not done so yet
    with rewind.connect(options.servers, context=CONTEXT) as store, closing(sqlite3.connect(options.database)) as file:
        accounts = Accounts(file)
        print(f"{catch_up(accounts, store)} events taken in", flush=True)
        if not options.once:
            follow(accounts, store)


if __name__ == "__main__":
    try:
        main()
    except KeyboardInterrupt:
        print("interrupted; run it again to go on")
