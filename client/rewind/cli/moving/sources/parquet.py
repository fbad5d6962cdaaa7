"""The query of Parquet files, in which a column has each file's own values or raises an error.

DuckDB casts a column to one type for all files, and renames fields that differ only in letter case. A column that this
would change fails when it is read, so `--query` can leave it out.

Folders called `name=value` are columns if they are below the named path or at its end. So `day` is a column for `lake`
and `lake/day=1/hour=2`, but not for `lake/day=1/files`.
"""

import glob
import re
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from itertools import takewhile
from pathlib import Path
from typing import Any, NamedTuple

from rewind.cli.moving.sources.formats import files_below
from rewind.cli.moving.sources.source import Source, literal, quoted
from rewind.cli.moving.sources.table_logs import check_table_log

FILE_COLUMN = "$file"
NULL_FOLDER = "__HIVE_DEFAULT_PARTITION__"
DECIMAL_DIGITS_MAX = 38  # DuckDB reads a wider decimal as a double.
SCHEMA = "select name, num_children, precision, duckdb_type, logical_type, repetition_type from parquet_schema({})"
LIST_TYPES = ("list", "array")
NESTED_TYPES = (*LIST_TYPES, "struct", "map")
FLOAT_TYPES = ("float", "double")
# A value keeps its meaning only within one of these kinds of types. Any other type is a kind by itself.
KINDS = (
    re.compile(r"U?(TINY|SMALL|BIG|HUGE)INT|U?INTEGER|DECIMAL.*|FLOAT|DOUBLE"),
    re.compile(r"DATE|TIMESTAMP(_\w+)?"),
    re.compile(r"TIMESTAMP WITH TIME ZONE|TIMESTAMPTZ.*"),
    re.compile(r"TIME(_NS)?"),
    re.compile(r"VARCHAR|UUID"),
)
# A field of an event is parsed from its text, and a time without a zone is in UTC. So these casts do it no harm.
_CAST_OF_A_FIELD = re.compile(r".* to (VARCHAR|JSON|BLOB)|(DATE|TIMESTAMP.*) to TIMESTAMP.*")


class _Node(NamedTuple):
    """A row of `SCHEMA`: a column, or a part of one."""

    name: str
    children: int | None
    precision: int | None
    read_as: str | None
    logical_type: str | None
    repetition: str | None


def parquet_query(source: Source, paths: Sequence[Path], fields: set[str]) -> str:
    """Return the query of files and directories. `fields` has the columns that give a field, in lower case."""
    files: list[Path] = []
    keys: set[str] = set()
    for path in map(Path.absolute, paths):
        below = list(files_below(path))
        check_table_log(path, below)
        files += below
        keys.update(_folder_keys(path, below))
    table = _table(files)
    columns = [(name, kind) for name, kind in source.columns(f"from {table}") if name != FILE_COLUMN]
    faults = dict(_faults(source, files, {name.lower(): kind for name, kind in columns}, fields))
    selected = []
    for name, kind in columns:
        error = f"column {name!r} {faults.get(name.lower())}, or leave the column out with --query"
        value = f"error({literal(error)})::{kind}" if name.lower() in faults else quoted(name)
        selected.append(f"{value} as {quoted(name)}")
    for key in sorted(keys):
        value = f"url_decode(regexp_extract({quoted(FILE_COLUMN)}, {literal(f'.*/{re.escape(key)}=([^/]*)/')}, 1))"
        name = f"folder_{key}" if any(key.lower() == own.lower() for own, _ in columns) else key
        selected.append(f"nullif(nullif({value}, ''), '{NULL_FOLDER}') as {quoted(name)}")
    return f"select {', '.join(selected)} from {table}"


def _folder_keys(path: Path, files: list[Path]) -> set[str]:
    """Return the names of the `name=value` folders below a path, and of those that lead to it without a break."""
    start = path if path.is_dir() else path.parent
    folders = set(takewhile(lambda name: "=" in name, reversed(start.parts)))
    folders.update(name for file in files for name in file.parent.relative_to(start).parts if "=" in name)
    return {name.partition("=")[0] for name in folders}


def _listed(files: Iterable[Path]) -> str:
    return "[" + ", ".join(literal(glob.escape(file.as_posix())) for file in files) + "]"


def _table(files: Iterable[Path]) -> str:
    return f"read_parquet({_listed(files)}, union_by_name=true, hive_partitioning=false, filename='{FILE_COLUMN}')"


def _faults(source: Source, files: list[Path], common: dict[str, Any], fields: set[str]) -> Iterator[tuple[str, str]]:
    """Yield the name in lower case, and the fault, of each column that would be changed. `common` has the types."""
    by_schema: defaultdict[tuple[_Node, ...], list[Path]] = defaultdict(list)
    for file in files:
        by_schema[tuple(map(_Node._make, source.all(SCHEMA.format(_listed([file])))))].append(file)
    for schema, alike in by_schema.items():
        table, nodes_left = _table(alike), iter(schema[1:])
        for name, own in source.columns(f"select * exclude ({quoted(FILE_COLUMN)}) from {table}"):
            key, stored = name.lower(), list(_next_column(nodes_left))
            names = [each.name for each in stored]
            if any((each.precision or 0) > DECIMAL_DIGITS_MAX for each in stored):
                yield key, f"would be rounded, because it has over {DECIMAL_DIGITS_MAX} digits: export it as text"
            elif any(
                each.read_as == "TIME WITH TIME ZONE" and "NanoSeconds" in str(each.logical_type) for each in stored
            ):
                yield key, "would be rounded, because it has times of day in UTC with nanoseconds: export it as text"
            elif names[0] not in (name, "") or "" in names[1:] or not set(_field_names(own)).issubset(names):
                yield key, "would be renamed, because a name is empty or differs from another only in case: rename it"
            elif str(own) != str(common[key]):
                changes = _changes(quoted(name), own, common[key], is_field=key in fields)
                if found := source.all(f"select {quoted(FILE_COLUMN)} from {table} where {changes} limit 1"):
                    cause = f"it is {own} in {found[0][0]} and {common[key]} in all files together"
                    yield key, f"would be rounded or changed, because {cause}: export the files with one type"


def _next_column(nodes: Iterator[_Node]) -> Iterator[_Node]:
    """Yield the next node of a schema and those below it. A schema lists its tree depth first."""
    left = 1
    while left:
        yield (node := next(nodes))
        left += (node.children or 0) - 1


def _field_names(kind: Any) -> Iterator[str]:
    for name, inner in _children(kind):
        if kind.id == "struct":
            yield name
        yield from _field_names(inner)


def _children(kind: Any) -> list[tuple[str, Any]]:
    return [] if kind.id not in NESTED_TYPES else list(kind.children[: 1 if kind.id in LIST_TYPES else None])


def _changes(value: str, own: Any, common: Any, *, is_field: bool = False) -> str:
    """Return the condition under which a value of the type `own` differs once it is cast to `common`."""
    if str(own) == str(common):  # The types' own comparison ignores the letter case of fields.
        return "false"
    if own.id in NESTED_TYPES and own.id == common.id:
        return _nested_changes(value, own, common)
    is_alike = any(kind.fullmatch(str(own)) and kind.fullmatch(str(common)) for kind in KINDS)
    is_harmless = is_field and own.id not in NESTED_TYPES and _CAST_OF_A_FIELD.fullmatch(f"{own} to {common}")
    if not is_alike and not is_harmless:
        return f"{value} is not null"
    cast = f"try_cast({value} as {common})"
    if (own.id, common.id) == ("varchar", "blob"):  # A cast back would escape quotes.
        return f"{cast} is distinct from encode({value})"
    if common.id in FLOAT_TYPES and own.id not in FLOAT_TYPES:
        # An event has the shortest text of the double, so that text must name the same number.
        is_nearest = f"{cast}::double is not distinct from {value}::varchar::double"
        return f"(not ({is_nearest}) or try_cast({cast}::double::varchar as {own}) is distinct from {value})"
    return f"try_cast({cast} as {own}) is distinct from {value}"


def _nested_changes(value: str, own: Any, common: Any) -> str:
    conditions, targets = [], dict(_children(common))
    for name, inner in _children(own):
        if own.id == "struct":
            field = f"struct_extract({value}, {literal(name)})"
            conditions.append(_changes(field, inner, targets[name]) if name in targets else f"{value} is not null")
        else:
            items = value if own.id in LIST_TYPES else f"map_{name}s({value})"
            conditions.append(f"list_bool_or([{_changes('item', inner, targets[name])} for item in {items}])")
    return f"({' or '.join(conditions)})"
