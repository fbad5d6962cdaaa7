"""Temporary tables: what an export must remember, in files so that its memory is bounded."""

import sqlite3
import struct
from collections.abc import Iterable, Iterator
from contextlib import closing

import msgpack

from rewind.errors import RewindError
from rewind.events import Event

_TOTAL_ORDER = struct.Struct(">QIQ")


class TemporaryTable:
    """A table called `rows` in a temporary file, which `close` deletes."""

    def __init__(self, columns: str) -> None:
        self._database = sqlite3.connect("")
        self.run(f"create table rows ({columns}) without rowid")

    def run(self, statement: str, *values: object) -> sqlite3.Cursor:
        """Run a statement. Raises `RewindError` if the file has no room."""
        try:
            return self._database.execute(statement, values)
        except sqlite3.OperationalError as error:
            advice = "set TMPDIR to a writable directory with more room"
            raise RewindError(f"the export is incomplete: its temporary file failed: {error}; {advice}") from None

    def close(self) -> None:
        """Delete the file."""
        self._database.close()


def collected(events: Iterable[Event]) -> Iterator[Event]:
    """Take all events first, and then yield each once, in the total order."""
    with closing(TemporaryTable("key primary key, event")) as table:
        for event in events:
            key = _TOTAL_ORDER.pack(event.timestamp, event.partition, event.position)
            table.run("insert or ignore into rows values (?, ?)", key, msgpack.packb(tuple(event)))
        yield from (Event(*msgpack.unpackb(row)) for (row,) in table.run("select event from rows order by key"))
