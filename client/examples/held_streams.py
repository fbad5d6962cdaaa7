"""Holding back one stream of a projection, and rebuilding one stream's rows, with PostgreSQL and psycopg.

If the database refuses one customer's event, the read model stops for all customers. To let the others go on, this
handler undoes that event with a savepoint, and notes its stream in the table `held`. The stream's later events wait
too, because they build on the refused one. Create the table with `SCHEMA`, and wrap your handler `show`:

    held = HeldStreams(store, codec, show)
    view = Projection(store, "orders", codec, database, held.show_or_hold)

`lag` and `wait_for` count held events as applied, so alert when `held` has a row. Empty that table in a rebuild too.
The handler needs `rowcount`, so it does not work in psycopg's pipeline mode.
"""

from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import dataclass
from typing import Any

import psycopg

import rewind
from rewind.app import Codec, Commands, Projection, Tombstone

Transaction = psycopg.Connection[Any]

SCHEMA = "CREATE TABLE held (stream text PRIMARY KEY, first bigint, last bigint)"
# Only the errors that an event causes, such as a text that is too long for an index. An outage must still be retried.
REFUSALS = psycopg.DataError, psycopg.IntegrityError, psycopg.errors.ProgramLimitExceeded


@dataclass
class HeldStreams:
    """A wrapper around the handler `show`."""

    store: rewind.Store
    codec: Codec[Any]
    show: Callable[[Transaction, Any, rewind.Event], object]

    def show_or_hold(self, tx: Transaction, value: object, event: rewind.Event) -> None:
        """Apply an event, unless its stream is held or the database refuses the event."""
        is_held = tx.execute("UPDATE held SET last = %s WHERE stream = %s", (event.version, event.stream)).rowcount
        if isinstance(value, Tombstone):  # An erasure must not wait.
            self.show(tx, value, event)
        elif not is_held:
            try:
                with tx.transaction():  # a savepoint
                    self.show(tx, value, event)
            except REFUSALS:
                tx.execute("INSERT INTO held VALUES (%s, %s, %s)", (event.stream, event.version, event.version))

    def release(self, tx: Transaction, stream: str) -> None:
        """Apply a stream's held events, once `show` is corrected.

        The projection may keep running. If an event still fails, the transaction rolls back, and the stream stays held.
        """
        rows = tx.execute("DELETE FROM held WHERE stream = %s RETURNING first, last", (stream,)).fetchall()
        for first, last in rows:
            for event in self.store.read(stream, after=None, before=last + 1):  # Some may have been deleted meanwhile.
                is_due = event.version >= first and not event.is_tombstone
                if is_due and (value := self.codec.decode(event)) is not None:
                    self.show(tx, value, event)

    def rebuild_stream(
        self,
        stream: str,
        orders: Commands[Any, Any],
        view: Projection[Any, Any],
        database: Callable[[], AbstractContextManager[Transaction]],
    ) -> None:
        """Rebuild one stream's rows in the table `orders`, while the projection runs with the corrected handler.

        The rows lose whatever came from truncated or expired events.
        """
        with database() as tx:
            tx.execute("INSERT INTO held VALUES (%s, 1, 0) ON CONFLICT DO NOTHING", (stream,))
        current = orders.load(stream)
        view.wait_for(current.token, timeout=60)
        with database() as tx:
            tx.execute(
                "UPDATE held SET first = 1, last = greatest(last, %s) WHERE stream = %s", (current.version, stream)
            )
            tx.execute("DELETE FROM orders WHERE id = %s", (stream,))
            self.release(tx, stream)
