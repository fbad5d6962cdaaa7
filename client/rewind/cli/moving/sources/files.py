"""CSV, JSON and Parquet files as a source: DuckDB's view `source`.

DuckDB's own readers of CSV and JSON guess dialects and round numbers. So it gets their fields as texts, in a temporary
file.
"""

import glob
import io
import re
import shutil
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import duckdb
import msgspec

from rewind.cli.moving.sources.csv_rows import csv_rows
from rewind.cli.moving.sources.formats import Format, can_read_twice, files_below, format_of
from rewind.cli.moving.sources.source import INTEGER, Row, Source, SourceError, TimeText, literal, quoted
from rewind.cli.sql.database import MEMORY_LIMIT, SETTINGS
from rewind.errors import InvalidArgument, RewindError
from rewind.formats.input_files import read_pieces
from rewind.formats.json_objects import JsonObjects
from rewind.formats.json_values import field_texts, load_typed

COLUMNS_MAX = 2000  # JSON whose keys are data would otherwise have a column for each row.
FILE_COLUMN = "$file"
NULL_FOLDER = "__HIVE_DEFAULT_PARTITION__"
# DuckDB reads these columns of Parquet as floats.
ROUNDED_COLUMNS = """
    select name from (
        select name, max(precision) as digits, bool_and(type in ('FLOAT', 'DOUBLE')) as is_float,
            bool_and(type = 'INT64' or coalesce(precision, 0) > 0) as is_exact
        from parquet_schema([{}]) group by name, file_name
    ) group by name having max(digits) > 38 or (bool_or(is_float) and bool_or(is_exact))
"""

Convert = Callable[[Any], Any]


class Files(Source):
    """Files of one format, which the first snapshot opens. `required` has the names that identify a CSV header."""

    is_database = False

    def __init__(self, names: Sequence[str], required: set[str]) -> None:
        self.has_row_order = not any(Path(name).is_dir() for name in names)
        self._names = names
        self._required = required
        self._temporary = TemporaryDirectory(prefix="rewind-import-", ignore_cleanup_errors=True)

    def close(self) -> None:
        """Also delete the temporary files."""
        super().close()
        self._temporary.cleanup()

    @contextmanager
    def snapshot(self, *, is_whole: bool = False) -> Iterator[None]:  # noqa: ARG002 - files have no transactions
        """Open the files if need be."""
        try:
            if self.connection is None:
                self._open()
            yield
        except duckdb.Error as error:
            raise SourceError("DuckDB: " + " ".join(str(error).partition("\nLINE ")[0].split())) from None

    def _open(self) -> None:
        paths = [self._seekable(number, name) for number, name in enumerate(self._names)]
        kind, *others = {format_of(str(path.absolute())) for path in paths}
        if others or kind is Format.SQLITE:
            raise InvalidArgument("the files must all be CSV, all JSON or all Parquet: import each kind by itself")
        limits = {"memory_limit": MEMORY_LIMIT, "temp_directory": self._temporary.name}
        self.connection = duckdb.connect(config={"autoinstall_known_extensions": False, **limits})
        self.connection.execute(SETTINGS)
        query = self._parquet(paths) if kind is Format.PARQUET else self._texts(paths, kind)
        self.connection.execute(f"create view source as {query}")

    def _seekable(self, number: int, name: str) -> Path:
        """Return a file's path, or that of a pipe's copy."""
        if can_read_twice(name) or (name != "-" and Path(name).is_dir()):
            return Path(name)
        copy = Path(self._temporary.name, f"pipe-{number}")
        with io.FileIO(sys.stdin.fileno() if name == "-" else name, closefd=name != "-") as pipe, copy.open("wb") as to:
            shutil.copyfileobj(pipe, to)
        return copy

    def _parquet(self, paths: list[Path]) -> str:
        """Return the query of Parquet files, with a column of text for each `name=value` among their folders."""
        files = [file for path in paths for file in files_below(path)]
        listed = ", ".join(literal(glob.escape(file.absolute().as_posix())) for file in files)
        if rounded := self.all(ROUNDED_COLUMNS.format(listed)):
            raise InvalidArgument(
                f"column {rounded[0][0]!r} would be rounded, because it has over 38 digits or is a float in only some "
                "files: export it as text"
            )
        table = f"read_parquet([{listed}], union_by_name=true, hive_partitioning=false, filename='{FILE_COLUMN}')"
        own = {name.lower() for name, _ in self.columns(f"from {table}")}
        selected = [f"* exclude ({quoted(FILE_COLUMN)})"]
        for key in sorted({each.partition("=")[0] for file in files for each in file.parent.parts if "=" in each}):
            value = f"url_decode(regexp_extract({quoted(FILE_COLUMN)}, {literal(f'.*/{re.escape(key)}=([^/]*)/')}, 1))"
            name = f"folder_{key}" if key.lower() in own else key
            selected.append(f"nullif(nullif({value}, ''), '{NULL_FOLDER}') as {quoted(name)}")
        return f"select {', '.join(selected)} from {table}"

    def _texts(self, paths: list[Path], kind: Format) -> str:
        """Return the query of CSV or JSON files. A column of JSON that has only strings is text."""
        copy = Path(self._temporary.name, "rows.jsonl")
        has_json: dict[str, bool] = {}
        with copy.open("wb") as file:
            for row in self._text_rows(paths, kind):
                self._check_interrupt()
                for key, text in row.items():
                    has_json[key] = has_json.get(key) or (kind is Format.JSON and text is not None and text[0] != '"')
                file.write(msgspec.json.encode(row) + b"\n")
        if not has_json:
            raise InvalidArgument("the source has no rows; nothing was written")
        casts = {True: "::json", False: " ->> '$'" if kind is Format.JSON else ""}
        selected = ", ".join(f"{quoted(key)}{casts[flag]} as {quoted(key)}" for key, flag in has_json.items())
        columns = ", ".join(f"{literal(key)}: 'varchar'" for key in has_json)
        options = f"format='newline_delimited', hive_partitioning=false, columns={{{columns}}}"
        return f"select {selected} from read_json({literal(glob.escape(str(copy)))}, {options})"

    def _text_rows(self, paths: list[Path], kind: Format) -> Iterator[dict[str, str | None]]:
        """Yield the rows of all files, with one spelling for each column, because SQL ignores letter case."""
        spellings: dict[str, str] = {}
        for name, path in zip(self._names, paths, strict=True):
            try:
                for row in csv_rows(path, self._required) if kind is Format.CSV else _json_rows(path):
                    respelled = {spellings.setdefault(key.lower(), key): text for key, text in row.items()}
                    if kind is Format.JSON and (others := row.keys() - respelled.keys()):
                        raise InvalidArgument(f"the key {min(others)!r} also comes in another letter case: rename it")
                    if len(spellings) > COLUMNS_MAX:
                        raise InvalidArgument(f"it has over {COLUMNS_MAX} columns: nest them in one called data")
                    yield respelled
            except RewindError as error:
                raise InvalidArgument(f"{name}: {error}") from None

    def pages(self, query: str) -> Iterator[list[Row]]:
        """Yield a query's rows, with exact times and JSON."""
        view = self.connection.sql(query)
        kinds, converters = zip(*map(_exact, view.types), strict=True)
        selected = ", ".join(f"{quoted(name)}::{kind}" for name, kind in zip(view.columns, kinds, strict=True))
        for page in super().pages(f"select {selected} from ({query})"):
            yield [list(map(_converted, converters, row)) for row in page]

    def as_integer(self, column: str, kind: Any) -> str:
        """Check the text, because DuckDB's cast rounds."""
        text = self.as_text(column, kind)
        return f"case when regexp_matches({text}, '{INTEGER}') then try_cast({text} as bigint) end"

    def as_text(self, column: str, kind: Any) -> str:
        """Take a string of JSON without its quotes, and any other value as it is spelled."""
        text = f"{column}::varchar"
        return f"""if({text} like '"%', ({column} ->> '$'), {text})""" if str(kind) == "JSON" else text


def _json_rows(path: Path) -> Iterator[dict[str, str | None]]:
    objects = JsonObjects()
    for piece in read_pieces(io.FileIO(path)):
        for text in objects.accept(piece):
            try:
                fields = field_texts(load_typed(text)[1])
            except InvalidArgument as error:
                raise InvalidArgument(f"line {objects.line}: {error}") from None
            yield {key: None if bytes(raw) == b"null" else bytes(raw).decode() for key, raw in fields.items()}
    objects.finish()


def _exact(kind: Any) -> tuple[str, Convert | None]:
    """Return the type in which a value leaves DuckDB without loss, and its conversion in Python, if it needs one."""
    if kind.id == "date" or kind.id.startswith("timestamp"):
        return "varchar", TimeText
    if kind.id in ("list", "array"):
        inner, convert = _exact(kind.children[0][1])
        return f"{inner}[]", lambda items: [_converted(convert, each) for each in items]
    if kind.id == "map":
        inner, convert = _exact(kind.children[1][1])
        return f"map(varchar, {inner})", lambda pairs: {key: _converted(convert, each) for key, each in pairs.items()}
    if kind.id == "struct":
        fields = {name: _exact(each) for name, each in kind.children}
        listed = ", ".join(f"{quoted(name)} {each}" for name, (each, _) in fields.items())
        return f"struct({listed})", lambda given: {key: _converted(fields[key][1], each) for key, each in given.items()}
    name = "varchar" if kind.id.startswith(("time", "null")) else str(kind)
    return name, msgspec.Raw if name == "JSON" else None


def _converted(convert: Convert | None, value: Any) -> Any:
    return value if convert is None or value is None else convert(value)
