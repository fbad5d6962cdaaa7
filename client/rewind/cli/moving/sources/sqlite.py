"""An SQLite file as a source.

Outside WAL mode a reader blocks all writers. So a full scan holds its lock only while it copies the file's pages, and
queries the copy.
"""

import re
import sqlite3
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path
from typing import Any
from uuid import UUID

from rewind.cli.moving.sources.source import INTEGER, Source, SourceError

HASH_SHIFT = 20  # Hashes lose so many of their 64 bits, because SQLite's sums must not overflow.
ARGUMENTS_MAX = 100  # of a function. SQLite's own limit depends on its version, and is never lower.
NOT_UTF8 = "a text is not UTF-8: correct it, or keep its bytes with cast(NAME as blob) in --query"


class SQLite(Source):
    """A file that is open only during a snapshot."""

    def __init__(self, name: str) -> None:
        self._path = Path(name).resolve()

    @contextmanager
    def _connect(self) -> Iterator[sqlite3.Connection]:
        """Open the file so that it stays as it is.

        A reader in WAL mode creates two files, which may lock out an application that runs as another user. Only a
        connection that may write deletes them. That one would also apply a log that has content, if it closed last.
        """
        has_log = any(Path(f"{self._path}-{suffix}").exists() for suffix in ("wal", "journal"))
        connection = sqlite3.connect(f"{self._path.as_uri()}?mode={'ro' if has_log else 'rw'}", uri=True)
        with ExitStack() as closed_last, closing(connection):
            connection.execute("pragma query_only = on")
            try:
                yield connection
            finally:
                with suppress(OSError, sqlite3.Error):
                    if not has_log and Path(f"{self._path}-wal").stat().st_size:  # The application has written.
                        reader = sqlite3.connect(f"{self._path.as_uri()}?mode=ro", uri=True)
                        closed_last.enter_context(closing(reader)).execute("select count(*) from sqlite_master")

    @contextmanager
    def snapshot(self, *, is_full: bool = False) -> Iterator[None]:
        """Run a transaction, on a temporary copy if it is whole."""
        with ExitStack() as stack:
            try:
                source = stack.enter_context(ExitStack())
                connection = original = source.enter_context(self._connect())
                original.execute("begin")
                original.execute("select count(*) from sqlite_master")  # This takes the lock, with a timeout.
                if is_full:
                    connection = stack.enter_context(closing(sqlite3.connect("")))  # an unlinked file
                    original.backup(connection)
                    source.close()
                connection.create_function("hyphenated_uuid", 1, lambda text: str(UUID(text)))
                connection.create_function("exact_integer", 1, _exact_integer, deterministic=True)
                connection.create_function("exact_text", 1, repr, deterministic=True)
                connection.create_function("row_hash", -1, _row_hash)
                self.connection = connection
                yield
            except sqlite3.Error as error:
                # The functions above fail if Python cannot decode an argument.
                cause = NOT_UTF8 if str(error).startswith("user-defined function raised") else error
                raise SourceError(f"SQLite: {cause}") from None
            finally:
                self.connection = None

    def as_integer(self, column: str, kind: Any) -> str:  # noqa: ARG002 - each value has its own type
        """Avoid SQLite's cast, which takes the digits at the start of any text."""
        return f"case typeof({column}) when 'integer' then {column} else exact_integer({column}) end"

    def as_text(self, column: str, kind: Any) -> str:  # noqa: ARG002 - likewise
        """Cast the value, unless that rounds it. Texts are equal only if their bytes are, as Rewind's names."""
        text = f"cast({column} as text)"
        is_rounded = f"typeof({column}) = 'real' and cast({text} as real) <> {column}"
        return f"(case when {is_rounded} then exact_text({column}) else {text} end) collate binary"

    def row_hash(self, columns: Sequence[str], /) -> str:
        """Hash the values in Python."""
        if len(columns) > ARGUMENTS_MAX:
            starts = range(0, len(columns), ARGUMENTS_MAX)
            columns = [self.row_hash(columns[start : start + ARGUMENTS_MAX]) for start in starts]
        return f"row_hash({', '.join(columns)})"


def _row_hash(*row: object) -> int:
    """Hash values with their types. A text or blob is hashed first, because its `repr` may be four times as large."""
    values = [(type(each), hash(each)) if isinstance(each, str | bytes) else each for each in row]
    return hash(repr(values)) >> HASH_SHIFT


def _exact_integer(value: object) -> int | None:
    if re.match(INTEGER, str(value)) and abs(number := int(str(value).partition(".")[0])) < 2**63:
        return number
    return None
