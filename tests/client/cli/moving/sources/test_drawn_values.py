"""Drawn values of each type arrive from each kind of source as they were drawn, or the source is refused.

The import's own proof cannot show this, because it compares Rewind with the converted rows.
"""

# ruff: noqa: S608 - the statements are the tests' own

import base64
import csv
import json
import sqlite3
from collections.abc import Callable
from contextlib import closing
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from ipaddress import ip_address
from itertools import combinations
from random import Random
from typing import Any, NamedTuple
from uuid import UUID

import duckdb
import msgspec
import pytest
from long_runs import scaled
from real_nodes.keyed_cluster import command

ROWS = 30
PIECES = [*"aZ0 ,;|\t\n\r\"'\\/{}%ë€😀\u2028\xa0\ufeff", "\\x41", "NULL", "null", "007", "1e3", "\r\n", "+00"]
encode = msgspec.json.Encoder(decimal_format="number").encode


class Type(NamedTuple):
    """A type's names, and how to draw a value."""

    duckdb: str | None
    postgresql: str | None
    draw: Callable[[Random], Any]


def text(random):
    return "".join(random.choices(PIECES, k=random.randrange(6)))


def integer(bits):
    def draw(random):
        edge = 2 ** random.choice([each for each in (3, 24, 53, 60) if each < bits] + [bits - 1])
        return random.choice([-edge, edge - 1, min(edge + 1, 2 ** (bits - 1) - 1), random.randrange(-edge, edge)])

    return draw


def decimal(digits, scale):
    return lambda random: Decimal(f"{random.randrange(10 ** random.randint(1, digits))}e-{scale}")


def double(random):
    return random.choice([0.1, -1.5, 5e-324, 1.7976931348623157e308, random.random() * 10 ** random.randint(-30, 30)])


def single(random):
    return random.randrange(-999, 999) / 8  # Its shortest text is also that of the double.


def moment(digits, zone=""):
    def draw(random):
        seconds = datetime(1700, 1, 1, tzinfo=UTC) + timedelta(seconds=random.randrange(17 * 10**9))
        return f"{seconds:%Y-%m-%dT%H:%M:%S}.{random.randrange(10 ** (digits - 1)):0{digits - 1}}7{zone}"

    return draw


def listed(draw):
    return lambda random: [draw(random) for _ in range(random.randrange(1, 4))]


def document(random):
    return {text(random): [integer(64)(random), decimal(30, 9)(random), None], "t": {"t": text(random)}}


TYPES = {
    "text": Type("varchar", "text", text),
    "flag": Type("boolean", "boolean", lambda random: random.random() < 0.5),
    "int16": Type("smallint", "smallint", integer(16)),
    "int32": Type("integer", "integer", integer(32)),
    "int64": Type("bigint", "bigint", integer(64)),
    "uint64": Type("ubigint", None, lambda random: 2**63 + integer(64)(random)),
    "whole": Type("decimal(38,0)", "numeric", decimal(38, 0)),
    "cents": Type("decimal(9,2)", "numeric(9,2)", decimal(9, 2)),
    "fine": Type("decimal(38,18)", "numeric", decimal(38, 18)),
    "single": Type("float", "real", single),
    "double": Type("double", "double precision", double),
    "bytes": Type("blob", "bytea", lambda random: random.randbytes(random.randrange(9))),
    "uuid": Type("uuid", "uuid", lambda random: str(UUID(int=random.getrandbits(128)))),
    "day": Type("date", "date", lambda random: str(date.fromordinal(random.randint(1, date.max.toordinal())))),
    "clock": Type("time", "time", lambda random: moment(6)(random)[11:]),
    "micros": Type("timestamp", "timestamp", moment(6)),
    "nanos": Type("timestamp_ns", None, moment(9)),
    "zoned": Type("timestamptz", "timestamptz", moment(6, "Z")),
    "address": Type(None, "inet", lambda random: str(ip_address(random.getrandbits(32)))),
    "span": Type(None, "int8range", lambda random: f"[{random.randrange(9)},{2**62 + random.randrange(9)})"),
    "document": Type("json", "json", document),
    "binary_document": Type(None, "jsonb", document),
    "texts": Type("varchar[]", "text[]", listed(text)),
    "int64s": Type("bigint[]", "bigint[]", listed(integer(64))),
    "doubles": Type("double[]", "double precision[]", listed(double)),
    "moments": Type("timestamptz[]", "timestamptz[]", listed(moment(6, "Z"))),
}
NUMBERS = ["int32", "int64", "uint64", "whole", "cents", "fine", "single", "double"]
PAIRS = [
    *combinations(NUMBERS, 2),
    *combinations(["micros", "nanos", "zoned"], 2),
    *[("text", other) for other in ("int32", "bytes", "uuid", "document", "texts")],
    ("flag", "int32"),
]


@pytest.fixture(params=range(scaled(1)))
def random(request):
    return Random(request.param)


def draw_rows(random, names):
    return [{name: None if random.random() < 0.1 else TYPES[name].draw(random) for name in names} for _ in range(ROWS)]


def meaning(value):
    """Return what JSON should say of a value. Numbers are equal by their digits, and never equal to a boolean."""
    if isinstance(value, dict):
        return {key: meaning(each) for key, each in value.items()}
    if isinstance(value, list):
        return list(map(meaning, value))
    if isinstance(value, bytes):
        return base64.b64encode(value).decode()
    return ("number", Decimal(str(value))) if type(value) in (int, float, Decimal) else value


def data_of(store):
    return [meaning(json.loads(each.data, parse_float=Decimal)) for each in store.read("a")]


def spelled(value):
    """Return a value as a text that a database parses."""
    if value is None or isinstance(value, bytes):
        return value
    if isinstance(value, list):
        return list(map(spelled, value))
    return encode(value).decode() if isinstance(value, dict) else str(value)


def declared(types):
    return ", ".join(f'"{name}" {kind}' for name, kind in types.items())


def write_parquet(path, rows, types, selected="*"):
    with duckdb.connect(config={"threads": 1}) as connection:
        connection.execute(f"create table t ({declared(types)})")
        row = f"({', '.join('?' * len(types))})"
        values = [spelled(each) for row in rows for each in row.values()]
        connection.execute(f"insert into t values {', '.join([row] * len(rows))}", values)
        connection.execute(f"copy (select 'a' as stream, 'T' as type, {selected} from t) to '{path}' (format parquet)")
    return path


def test_parquet(run, store, random, tmp_path):
    types = {name: each.duckdb for name, each in TYPES.items() if each.duckdb}
    rows = draw_rows(random, types)

    run(write_parquet(tmp_path / "a", rows, types, "*, t as nested"))

    assert data_of(store) == meaning([row | {"nested": row} for row in rows])


@pytest.mark.slow
@pytest.mark.parametrize("pair", PAIRS, ids="+".join)
def test_parquet_files_that_give_a_column_different_types(memory, context, store, random, tmp_path, pair):
    random.seed(f"{random.random()} {pair}")
    selected, wrap = random.choice(
        [
            ("v", lambda value: value),
            ("[v] as v", lambda value: [value]),
            ("{f: [v]} as v", lambda value: {"f": [value]}),
            ("map {'k': v} as v", lambda value: {"k": value}),
        ]
    )
    values = [[TYPES[name].draw(random) for _ in range(3)] for name in pair]
    files = [
        write_parquet(tmp_path / name, [{"v": each} for each in drawn], {"v": TYPES[name].duckdb}, selected)
        for name, drawn in zip(pair, values, strict=True)
    ]

    result = command("--servers", memory.url, "--context", context, "import", *files)

    assert result.code == 0 or "column 'v' would be rounded or changed" in result.err
    assert data_of(store) == ([] if result.code else [meaning({"v": wrap(v)}) for drawn in values for v in drawn])


@pytest.mark.parametrize("delimiter", ",;\t")
def test_csv(run, store, random, tmp_path, delimiter):
    rows = [{name: text(random) or None for name in "xyz"} for _ in range(ROWS * 5)]
    with (tmp_path / "a.csv").open("w", encoding="utf-8", newline="") as file:
        lines = [["stream", "type", *"xyz"], *(["a", "T", *row.values()] for row in rows)]
        csv.writer(file, delimiter=delimiter).writerows(lines)

    run(tmp_path / "a.csv")

    assert data_of(store) == rows


def test_json(run, store, random, tmp_path):
    drawn = [row | {"any": random.choice([*row.values()])} for row in draw_rows(random, TYPES)]
    rows = [{key: value for key, value in row.items() if random.random() < 0.8} for row in drawn]
    (tmp_path / "a").write_bytes(b"\n".join(encode({"s": "a", "type": "T", **row}) for row in rows))

    run(tmp_path / "a", "--column", "stream=s", "--omit-absent")

    assert data_of(store) == meaning(rows)


def test_sqlite(run, store, random, tmp_path):
    names = ["text", "int64", "double", "bytes"]
    rows = [row | {"any": random.choice([*row.values()])} for row in draw_rows(random, names)]
    with closing(sqlite3.connect(tmp_path / "a")) as connection, connection:
        connection.execute("create table t (text text, int64 integer, double real, bytes blob, any)")
        connection.executemany("insert into t values (:text, :int64, :double, :bytes, :any)", rows)

    run(tmp_path / "a", "--query", "select 'a' as stream, 'T' as type, rowid as version, * from t")

    assert data_of(store) == meaning(rows)


@pytest.mark.slow
@pytest.mark.parametrize("place", ["data", "metadata"])
def test_postgresql(run, store, server, database, random, place):
    too_exact = ("whole", "fine", "document", "binary_document") if place == "metadata" else ()
    types = {name: each.postgresql for name, each in TYPES.items() if each.postgresql and name not in too_exact}
    rows = draw_rows(random, types)
    database.execute(f"create table t (version serial, {declared(types)})")
    insert = f"insert into t values (default, {', '.join(f'%s::{kind}' for kind in types.values())})"
    database.cursor().executemany(insert, [spelled([*row.values()]) for row in rows])

    run(server.url, "--query", f"select 'a' as stream, 'T' as type, *{', 1 as data' * bool(too_exact)} from t")

    metadata = [meaning(dict.fromkeys(types) | each.metadata) for each in store.read("a")]
    assert (metadata if too_exact else data_of(store)) == meaning(rows)


@pytest.mark.parametrize("digits", range(15, 20))
def test_a_decimal_in_the_metadata(memory, context, store, random, tmp_path, digits):
    value = Decimal(f"{random.random() + 1:.{digits - 1}f}")  # A double is near it, but may have a shorter text.
    path = write_parquet(tmp_path / "a", [{"v": value}], {"v": "decimal(38,18)"}, "v, 1 as data")

    result = command("--servers", memory.url, "--context", context, "import", path)

    assert result.code == 0 or (digits > 15 and "would lose digits" in result.err)
    assert [meaning(each.metadata["v"]) for each in store.read("a")] == [meaning(value)] * (not result.code)
