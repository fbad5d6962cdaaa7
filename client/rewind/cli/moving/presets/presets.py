"""The choice of a preset, and what it does beyond the query in its `.sql` file.

- Emmett and Marten: archived rows become live, and the stream of another Emmett partition or Marten tenant is called
  `PARTITION/ID` or `TENANT/ID`.
- Marten: tombstones are left out, and binary events come from `bdata`. Skipped rows, and the tags in `mt_event_tag_*`,
  need a `--query`.
- Message DB and Axon: version 0 becomes version 1.
- Axon 4 and 5: an event without an aggregate is a stream by itself. `pg_read_all_data` is not enough to read the large
  objects. With a `--query`, each check of `--follow` scans the table.
- Rails: an event belongs to its first stream, in the order of that stream's links, or else to `all`. Its first 32 links
  become tags, and the rest metadata. `--follow` does not work.
"""

import os
from collections.abc import Sequence
from dataclasses import dataclass
from importlib.resources import files

from rewind.cli.moving.plan import Plan
from rewind.cli.moving.sources.source import Source, literal, quoted
from rewind.cli.moving.sources.sqlite import SQLite
from rewind.errors import InvalidArgument

PARQUET_COPY_COLUMNS = {"stream", "version", "data_bytes", "timestamp", "partition", "position", "erased"}
SNAPSHOTS_SUFFIX = ".snapshots"
NO_EVENTS = "select '' as stream, '' as type, 1 as version, 1 as position where false"
AXON_4 = {
    "table": "domain_event_entry",
    "stream": "aggregate_identifier",
    "sequence_number": "sequence_number",
    "global_index": "global_index",
    "type": "payload_type",
    "id": "event_identifier",
    "time": "time_stamp",
    "metadata": "meta_data",
    "revision": "payload_revision",
    "aggregate_type": "type",
}
AXON_5 = AXON_4 | {
    "table": "aggregate_event_entry",
    "stream": "coalesce(aggregate_identifier, identifier)",  # An event of no aggregate is a stream by itself.
    "sequence_number": "coalesce(aggregate_sequence_number, 0)",
    "type": "type",
    "id": "identifier",
    "time": '"timestamp"',
    "metadata": "metadata",
    "revision": "version",
    "aggregate_type": "aggregate_type",
}
# The JDBC engine, and JPA without Spring's naming, join the words of each name.
AXON_TABLES = [
    {key: name.replace("_", joint) for key, name in names.items()} for names in (AXON_4, AXON_5) for joint in ("_", "")
]


@dataclass(frozen=True, slots=True)
class Preset:
    """A preset, or with the defaults none.

    `marks` is the query for the names and values of marks. Each of `refusals` is a query that must find nothing, and
    the error for what it finds. `binary_rows` finds the rows whose data is only in the column `data_base64`.
    """

    query: str = ""
    marks: str = ""
    refusals: Sequence[tuple[str, str]] = ()
    binary_rows: str = ""
    sorts_rows: bool = False
    keeps_positions: bool = False
    keeps_reserved_types: bool = False
    may_be_empty: bool = False


def choose_preset(source: Source, plan: Plan, context: str) -> Preset:
    """Return the preset of `--from`, or that of Rewind's own Parquet copy."""
    if plan.preset == "eventsourcing":
        return _eventsourcing(source, context)
    if plan.preset == "marten":
        return _marten(source, plan)
    if plan.preset == "axon":
        return _axon(source, plan)
    if plan.preset:
        return Preset(_query(plan.preset))
    if not source.is_database and dict(source.columns("from source")).keys() >= PARQUET_COPY_COLUMNS:
        return Preset(_query("rewind"), keeps_reserved_types=True, sorts_rows=True)
    return Preset()


def _query(name: str) -> str:
    return (files(__package__) / f"{name}.sql").read_text("utf-8")


def _marten(source: Source, plan: Plan) -> Preset:
    columns = dict(source.columns("select * from mt_events"))
    refusals = []
    if "is_skipped" in columns and not plan.query:
        error = (
            "position {}: Marten's projections skip this row; keep such rows with --query 'select * from source', or "
            "leave them out with a condition on metadata->>'is_skipped' and --fill-gaps"
        )
        refusals.append(("select seq_id from mt_events where is_skipped", error))
    if "bdata" not in columns:
        return Preset(_query("marten").format(bdata="null", binary_column=""), refusals=refusals)
    query = _query("marten").format(bdata="bdata", binary_column=", encode(bdata, 'base64') as data_base64")
    return Preset(query, refusals=refusals, binary_rows="select seq_id from mt_events where bdata is not null")


def _axon(source: Source, plan: Plan) -> Preset:
    """Find the table that has the events. An upgrade of Axon leaves the old one beside the new."""
    found = [each for each in AXON_TABLES if source.all(f"select 1 where to_regclass('{each['table']}') is not null")]
    filled = [each for each in found if source.all(f"select 1 from {each['table']} limit 1")]
    if len(filled) > 1 and not plan.query:
        raise InvalidArgument(
            f"the tables {' and '.join(each['table'] for each in filled)} have events: take only the first with "
            "--query 'select * from source', or select from all in a --query without --from"
        )
    return Preset(_query("axon").format_map((filled or found or AXON_TABLES)[0]))


def _eventsourcing(source: Source, context: str) -> Preset:
    """Find an application's tables. Its context is called `PREFIX.NAME`, and that of its snapshots has a suffix."""
    application = context.removesuffix(SNAPSHOTS_SUFFIX).rpartition(".")[2]
    purpose = "snapshots" if context.endswith(SNAPSHOTS_SUFFIX) else "events"

    def setting(name: str) -> str:
        return os.environ.get(f"{application.upper()}_{name}", os.environ.get(name, "")).strip()

    stream, refusals = "e.originator_id", []
    if isinstance(source, SQLite):
        table, tracking, position = f"stored_{purpose}", "tracking", "rowid"
        exists = "select 1 from sqlite_master where name = {}"
        if setting("ORIGINATOR_ID_TYPE").lower() != "text":
            stream = f"hyphenated_uuid({stream})"
            no_uuid = "length(replace(originator_id, '-', '')) <> 32 or originator_id glob '*[^0-9a-f-]*'"
            error = "the ID {!r} is no UUID: set ORIGINATOR_ID_TYPE=text, as for the application"
            refusals.append((f"select originator_id from {table} where {no_uuid}", error))
    else:
        schema, position = quoted(setting("POSTGRES_SCHEMA") or "public"), "notification_id"
        table, tracking = (f"{schema}.{quoted(f'{application.lower()}_{each}')}" for each in (purpose, "tracking"))
        exists = "select 1 where to_regclass({}) is not null"
    marks = ""
    if purpose == "events" and source.all(exists.format(literal(tracking))):
        marks = _query("eventsourcing-tracking").format(table=tracking)
    if source.all(exists.format(literal(table))):
        query = _query(f"eventsourcing-{purpose}").format(table=table, position=position, stream=stream)
        return Preset(query, marks, refusals, keeps_positions=purpose == "events", may_be_empty=True)
    if marks:  # A materialized view has only tracking.
        return Preset(NO_EVENTS, marks, may_be_empty=True)
    raise InvalidArgument(
        f"the source has no table {table}: name the application as in --context eventsourcing.NAME, and set "
        "POSTGRES_SCHEMA as for the application"
    )
