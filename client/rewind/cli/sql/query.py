"""The query of `rewind sql`: running it, and printing its result as a table, as JSON or as CSV.

DuckDB converts each value to text, so that no type depends on a conversion to Python. Rows are printed as they come.
"""

import csv
import io
import re
import sys
import tempfile
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import click
import duckdb
from rich.cells import cell_len

from rewind.arrow import EventTable, removes_events
from rewind.cli.options import Options
from rewind.cli.output import escape_text, result_console, text_table
from rewind.cli.sql.database import Database, warn_of_null_values
from rewind.cli.sql.range_check import RangeCheck
from rewind.cli.sql.spreadsheets import without_formulas
from rewind.cli.terminal import json_writer
from rewind.errors import InvalidArgument
from rewind_cluster.names import shown

PAGE_ROWS = 100  # Rows are fetched and aligned in pages, so that memory does not grow with the result.
COLUMN_WIDTH_MIN, COLUMN_GAP = 10, 2  # Longer values that are folded into a narrower column cannot be read.
HINT = "; to read fewer, give --stream, --tag, --types, --prefix, --after or --until"
# The expressions that prepare a column for output, by its type.
CONVERSIONS = {
    "BLOB": "to_base64({0})",
    "UBIGINT": "{0}::varchar",  # Many JSON parsers would round a timestamp.
    "DOUBLE": "if(isfinite({0}), {0}, null)",
    "FLOAT": "if(isfinite({0}), {0}, null)",
    "TIMESTAMP WITH TIME ZONE": "strftime(timezone('UTC', {0}), '%Y-%m-%dT%H:%M:%S.%fZ')",
    "TIMESTAMP": "strftime({0}, '%Y-%m-%dT%H:%M:%S.%f')",
}
_NUMERIC_TYPE = re.compile(r"U?(TINY|SMALL|BIG|HUGE)INT|U?INTEGER|BIGNUM|FLOAT|DOUBLE|DECIMAL\(\d+, ?\d+\)")
_WORD = re.compile(rb"\w+")
_STRING_OR_NON_FINITE = re.compile(r'("(?:[^"\\]++|\\.)*+")|-?(?:NaN|Infinity)')

Page = Sequence[Sequence[Any]]


def run_query(
    options: Options, query: str, selection: Mapping[str, Any], output_format: str, *, allows_loss: bool
) -> None:
    """Run the statements of a query, and print the last one's result. `selection`: the arguments of `EventTable`."""

    def work() -> None:
        database.connection.extract_statements(query)  # This refuses an unterminated comment before it is cut off.
        statements = database.connection.extract_statements(_without_ending(query))
        if not statements:
            raise InvalidArgument('the query is empty; try: rewind sql "from events limit 5"')
        events = database.add_lazy_table("events", check_range, **selection)
        for statement in statements[:-1]:
            unprinted: duckdb.DuckDBPyRelation | None = database.connection.sql(statement)
            if unprinted is not None:  # DuckDB computes only the rows that are used, which would hide errors.
                unprinted.aggregate("max(hash(columns(*)))").fetchall()
        result: duckdb.DuckDBPyRelation | None = database.connection.sql(statements[-1])
        if result is not None and _is_status(statements, result):
            database.hide_progress()
            for (count,) in result.fetchall():
                click.echo(f"rows: {count:,}", err=True)
        elif result is not None:
            is_plan = statements[-1].type == duckdb.StatementType.EXPLAIN and output_format == "table"
            _print_result(database, result, "plan" if is_plan else output_format)
        database.hide_progress()
        if events.table is not None:
            check_range(events.table)
            warn_of_null_values([events.table])
            _warn_of_deletions(events.table, has_until=selection["until"] is not None, has_tags=bool(selection["tags"]))

    with options.cluster() as store:
        check_range = RangeCheck(store, selection, allows_loss=allows_loss)
        database = Database(
            store, Path(tempfile.mkdtemp(prefix="rewind-sql-")), "" if any(selection.values()) else HINT
        )
        database.run(work)


def _without_ending(query: str) -> str:
    """Return a query without its final semicolons and comments, so that it can be used as a subquery."""
    text, tokens = query.encode(), duckdb.tokenize(query)
    while tokens and (text.startswith(b";", tokens[-1][0]) or tokens[-1][1] == duckdb.token_type.comment):
        text = text[: tokens.pop()[0]]
    return text.decode()


def _is_status(statements: Sequence[duckdb.Statement], result: duckdb.DuckDBPyRelation) -> bool:
    """Return whether the last statement's result is only DuckDB's report on its work, such as a count of rows."""
    statement, kinds = statements[-1], duckdb.StatementType
    if statement.type == kinds.EXECUTE:
        name = _tokens(statement)[1:2]
        statement = next((each for each in reversed(statements) if _tokens(each)[:2] == ["prepare", *name]), statement)
    words = _tokens(statement)
    is_changing = not {"copy", "create", "delete", "insert", "merge", "truncate", "update"}.isdisjoint(words)
    if statement.type == kinds.SELECT or "returning" in words:
        return False
    return (is_changing and result.columns == ["Count"]) or (result.columns == ["Success"] and not len(result))


def _tokens(statement: duckdb.Statement) -> list[str]:
    """Return the word with which each token of a statement begins, in lower case. A string or a symbol gives ""."""
    text = statement.query.encode()
    starts = [start for start, kind in duckdb.tokenize(statement.query) if kind != duckdb.token_type.comment]
    return [found[0].decode().lower() if (found := _WORD.match(text, start)) else "" for start in starts]


def _warn_of_deletions(events: EventTable, *, has_until: bool, has_tags: bool) -> None:
    # An erased event remains a row, but loses its tags.
    tombstones = (each for each in events.later_tombstones() if has_tags or removes_events(each))
    if tombstone := next(tombstones, None):
        when, how = ("--until", "") if has_until else ("the query began", "; repeat the query")
        click.echo(
            f"rewind: stream {shown(tombstone.stream)} was {tombstone.type.removeprefix('$')} after {when}, "
            f"so the result may lack some of its events{how}",
            err=True,
        )


def _print_result(database: Database, result: duckdb.DuckDBPyRelation, output_format: str) -> None:
    if not sys.__stdout__:
        raise InvalidArgument("standard output is closed, so the result would be lost; redirect it to a file")
    result = result.project("*")  # This makes repeated column names unique.
    names, types = result.columns, list(map(str, result.types))
    quoted = ['"' + name.replace('"', '""') + '"' for name in names]
    values = [CONVERSIONS.get(kind, "{0}").format(name) for name, kind in zip(quoted, types, strict=True)]
    if output_format == "json":
        fields = ", ".join(map("{} := {}".format, quoted, values))
        _print_json(_pages(database, result.project(f"to_json(struct_pack({fields}))")))
        return
    pages = _pages(database, result.project(", ".join(f"({value})::varchar" for value in values)))
    numeric = {name for name, kind in zip(names, types, strict=True) if _NUMERIC_TYPE.fullmatch(kind)}
    if output_format == "csv":
        _print_csv(pages, names)
    elif output_format == "plan":
        click.echo("\n".join(plan for page in pages for _, plan in page))
    else:
        _print_table(pages, names, numeric)


def _pages(database: Database, result: duckdb.DuckDBPyRelation) -> Iterator[Page]:
    """Yield the rows in pages. An empty result has one empty page, for the header."""
    cursor = database.connection.execute(result.sql_query())  # The relation itself would collect all rows first.
    page = cursor.fetchmany(PAGE_ROWS)
    if sys.stdout.isatty():
        database.hide_progress()
    while True:
        yield page
        sys.stdout.flush()
        if not (page := cursor.fetchmany(PAGE_ROWS)):
            return


def _print_json(pages: Iterable[Page]) -> None:
    write = json_writer()
    for page in pages:
        text = "".join(f"{line}\n" for (line,) in page)
        if "NaN" in text or "Infinity" in text:  # DuckDB writes these within lists and structs, but they are not JSON.
            text = _STRING_OR_NON_FINITE.sub(lambda found: found[1] or "null", text)
        write(text.encode())


def _print_csv(pages: Iterable[Page], names: Sequence[str]) -> None:
    for number, page in enumerate(pages):
        text = io.StringIO()
        writer = csv.writer(text, quoting=csv.QUOTE_ALL, lineterminator="\n" if sys.stdout.isatty() else "\r\n")
        if number == 0:
            writer.writerow(map(without_formulas, names))
        writer.writerows([cell and without_formulas(cell) for cell in row] for row in page)
        if sys.stdout.isatty():
            sys.stdout.write(text.getvalue())  # This escapes control characters.
        else:
            json_writer()(text.getvalue().encode())


def _print_table(pages: Iterable[Page], names: Sequence[str], numeric: set[str]) -> None:
    console, header, right = result_console(), list(map(escape_text, names)), set(map(escape_text, numeric))
    for page in pages:
        rows = [[escape_text(cell or "") for cell in row] for row in page]
        widths = (min(max(map(cell_len, column)), COLUMN_WIDTH_MIN) for column in zip(header, *rows, strict=True))
        if sum(width + COLUMN_GAP for width in widths) <= console.width:
            console.print(text_table(header, rows, right=right))
            continue
        for row in rows or [[""] * len(header)]:  # A table that is too wide would lose columns.
            record = text_table(("", ""), zip(header, row, strict=True))
            record.show_header = False
            console.print(record, "")
