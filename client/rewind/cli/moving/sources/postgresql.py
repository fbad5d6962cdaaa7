"""PostgreSQL as a source.

Nothing is set on the session and no statement is prepared, because a pooler such as PgBouncer hands the session on to
the application.

The database's timeouts for statements, locks and idle sessions do not end an import. If row security would hide rows,
the import fails.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Any

import msgspec
import psycopg
from psycopg.abc import AdaptContext, Buffer
from psycopg.adapt import Loader
from psycopg.conninfo import conninfo_to_dict
from psycopg.postgres import types
from psycopg.types.json import set_json_loads
from psycopg.types.string import TextLoader

from rewind.cli.moving.sources.postgresql_connection import WatchedConnection
from rewind.cli.moving.sources.source import (
    ABORT_WAIT_S,
    INTEGER,
    Row,
    Source,
    SourceError,
    SourceLostError,
    StaleSnapshotError,
    TimeText,
    quoted,
)

# The URL may override these. A server that has vanished is noticed within a minute.
DEFAULTS = {
    "fallback_application_name": "rewind import",
    "connect_timeout": 10,
    "keepalives_idle": 20,
    "keepalives_interval": 10,
    "tcp_user_timeout": 60_000,
}
SETTINGS = {
    "row_security": "off",  # A policy that would hide rows is then an error.
    "timezone": "'UTC'",
    "datestyle": "'ISO'",
    "intervalstyle": "'postgres'",
    "extra_float_digits": "3",
    "standard_conforming_strings": "on",
    "cursor_tuple_fraction": "1",
    "jit": "off",
    # A scan takes as long as the table needs, and waits for a change of its schema.
    "statement_timeout": "0",
    "lock_timeout": "0",
    "idle_in_transaction_session_timeout": "0",
}
BEGIN = "begin isolation level repeatable read, read only" + "".join(
    f"; set local {name} = {value}" for name, value in SETTINGS.items()
)
# Indexes are left out, because a vacuum locks them as a writer does. Lower numbers are those of the system's tables.
TABLES_READ = """
    select relation::bigint from pg_locks join pg_class on pg_class.oid = relation
    where pid = pg_backend_pid() and relkind in ('r', 'p') and relation >= 16384
"""
OPEN_WRITES = """
    select 1 from pg_locks join pg_database on pg_database.oid = database
    where datname = current_database() and relation::bigint = any(%s)
    and mode in ('RowExclusiveLock', 'ShareRowExclusiveLock', 'ExclusiveLock', 'AccessExclusiveLock')
"""
# A table that ALTER TABLE has rewritten is empty for older snapshots. They still see its former file in the catalog.
REWRITTEN = "select 1 from pg_class where oid = any(%s::oid[]) and relfilenode <> pg_relation_filenode(oid)"
TRANSACTION_TIMEOUT_VERSION = 170000
# psycopg would make objects of these that JSON lacks, or that hold less than their text.
TEXT_TYPES = (
    *("time", "timetz", "inet", "cidr"),
    *(f"{of}{kind}" for of in ("int4", "int8", "num", "date", "ts", "tstz") for kind in ("range", "multirange")),
)
INTEGER_TYPES = {types[name].oid for name in ("int2", "int4", "int8")}
JSON_TYPES = {types[name].oid for name in ("json", "jsonb")}


class _TimeLoader(Loader):
    def load(self, data: Buffer) -> TimeText:
        return TimeText(data, "ascii")


class _ArrayLoader(Loader):
    """psycopg's loader of an array, which would drop bounds such as those of `[0:1]={7,8}`."""

    def __init__(self, oid: int, context: AdaptContext | None = None) -> None:
        super().__init__(oid, context)
        usual = psycopg.adapters.get_loader(oid, self.format)
        assert usual is not None
        self._usual = usual(oid, context)

    def load(self, data: Buffer) -> Any:
        if data[:1] == b"[":
            raise SourceError("an array does not begin at index 1, which JSON cannot say: cast it to text in --query")
        return self._usual.load(data)


class PostgreSQL(Source):
    """One connection at a time. If it `must_be_primary`, a standby is refused."""

    def __init__(self, url: str, *, must_be_primary: bool) -> None:
        self._parameters: dict[str, Any] = DEFAULTS | _parse(url) | {"client_encoding": "utf8"}
        self._must_be_primary = must_be_primary
        self._tables: set[int] = set()

    def _connect(self) -> None:
        self.connection = WatchedConnection.open(self._parameters)
        set_json_loads(msgspec.Raw, self.connection)
        for name in ("date", "timestamp", "timestamptz"):
            self.connection.adapters.register_loader(name, _TimeLoader)
        for name in TEXT_TYPES:
            self.connection.adapters.register_loader(name, TextLoader)
        for oid in {each.array_oid for each in types if each.array_oid}:
            self.connection.adapters.register_loader(oid, _ArrayLoader)

    @contextmanager
    def snapshot(self, *, is_full: bool = False) -> Iterator[None]:
        """Run a transaction. After an error the connection is closed, which ends it."""
        try:
            self._begin()
            if self._must_be_primary and self.all("select 1 where pg_is_in_recovery()"):
                raise SourceError("--follow needs the primary, because a standby does not show open transactions")
            yield
            if is_full:
                self._tables.update(table for (table,) in self.all(TABLES_READ))
            if self._tables and self.connection.execute(REWRITTEN, [list(self._tables)]).fetchall():
                raise StaleSnapshotError("a table was rewritten while it was read; run this again")
            self.connection.execute("rollback")
        except Exception as error:
            is_lost = self.connection is None or self.connection.broken
            self.close()
            if isinstance(error, psycopg.Error):
                raise (SourceLostError if is_lost else SourceError)(_describe(error)) from None
            raise

    def _begin(self) -> None:
        """Begin a transaction, on a new connection if the server has ended the idle one."""
        is_new = self.connection is None
        if is_new:
            self._connect()
        try:
            self.connection.begin(BEGIN)
        except psycopg.Error:
            if is_new or not self.connection.broken:
                raise
            self.close()
            self._begin()
        if self.connection.info.server_version >= TRANSACTION_TIMEOUT_VERSION:
            self.connection.execute("set local transaction_timeout = 0")

    def _cancel(self, connection: Any) -> None:
        with suppress(psycopg.Error):
            connection.cancel_safe(timeout=ABORT_WAIT_S)

    def pages(self, query: str) -> Iterator[list[Row]]:
        """Yield a query's rows from a cursor in the server."""
        with self.connection.cursor("rewind_import") as cursor:
            yield from self._pages_of(cursor.execute(query))

    def columns(self, query: str) -> list[tuple[str, Any]]:
        """Refuse a large object, whose column has only its number."""
        columns = super().columns(query)
        for name, kind in columns:
            if kind in (types["oid"].oid, types["oid"].array_oid):
                advice = f"select lo_get({quoted(name)}) for a large object's content, or cast it to bigint"
                raise SourceError(f"column {name!r} has only the numbers of objects: {advice}")
        return columns

    def as_integer(self, column: str, kind: Any) -> str:
        """Leave a column of integers as it is, so that its index is used."""
        text = self.as_text(column, kind)
        return column if kind in INTEGER_TYPES else f"case when {text} ~ '{INTEGER}' then {text}::numeric::bigint end"

    def as_text(self, column: str, kind: Any) -> str:
        """Take a string of JSON without its quotes. Texts are equal only if their bytes are, as Rewind's names."""
        return f"""({column}{" #>> '{}'" if kind in JSON_TYPES else "::text"} collate "C")"""

    def row_hash(self, columns: Sequence[str], /) -> str:
        """Hash the row's text."""
        return f"hashtextextended(row({', '.join(columns)})::text, 0)"

    def has_open_write(self) -> bool:
        """Look for the writers' locks."""
        with self.snapshot():
            return bool(self.connection.execute(OPEN_WRITES, [list(self._tables)]).fetchall())


def _parse(url: str) -> dict[str, Any]:
    """Return a URL's parameters. libpq's errors are not shown, because they quote what may be part of a password."""
    with suppress(psycopg.Error, UnicodeError):
        parameters = conninfo_to_dict(url)
        has_ports = not str(parameters.get("port", "")).strip("0123456789,")
        if has_ports and not any("@" in str(parameters.get(name)) for name in ("host", "dbname")):
            return parameters
    raise SourceError(
        "the source's URL is not like postgresql://USER:PASSWORD@HOST:PORT/DATABASE?sslmode=require; "
        "percent-encode special characters, or give the password in the variable PGPASSWORD"
    )


def _describe(error: psycopg.Error) -> str:
    advice = error.diag.message_hint
    if isinstance(error, psycopg.errors.UndefinedTable):
        advice = "check the database and --from; for another schema, add ?options=-csearch_path%3DNAME to the URL"
    elif isinstance(error, psycopg.errors.InsufficientPrivilege):
        advice = (
            "connect as a user who may select all rows; row security needs BYPASSRLS, and large objects need their "
            "owner or GRANT SELECT ON LARGE OBJECT"
        )
    text = error.diag.message_primary or " ".join(str(error).split())
    return f"PostgreSQL: {text}; {advice}" if advice else f"PostgreSQL: {text}"
