"""The choice of a preset, and what it does beyond the query in its `.sql` file."""

import os
from dataclasses import dataclass
from importlib.resources import files

from rewind.cli.moving.plan import Plan
from rewind.cli.moving.sources.source import Source, literal, quoted
from rewind.cli.moving.sources.sqlite import SQLite
from rewind.errors import InvalidArgument

PARQUET_COPY_COLUMNS = {"stream", "version", "data_bytes", "timestamp", "partition", "position", "erased"}
SNAPSHOTS_SUFFIX = ".snapshots"
NO_EVENTS = "select '' as stream, '' as type, 1 as version, 1 as position where false"


@dataclass(frozen=True, slots=True)
class Preset:
    """A preset, or with the defaults none.

    `marks` is the query for the names and values of marks. `refusal` is a query that must find nothing, and the error
    for what it finds.
    """

    query: str = ""
    marks: str = ""
    refusal: tuple[str, str] | None = None
    keeps_positions: bool = False
    keeps_reserved_types: bool = False
    may_be_empty: bool = False


def choose_preset(source: Source, plan: Plan, context: str) -> Preset:
    """Return the preset of `--from`, or that of Rewind's own Parquet copy."""
    if plan.preset == "eventsourcing":
        return _eventsourcing(source, context)
    if plan.preset == "marten" and not plan.query and "is_skipped" in dict(source.columns("select * from mt_events")):
        error = (
            "position {}: Marten's projections skip this row; keep such rows with --query 'select * from source', or "
            "leave them out with a condition on metadata->>'is_skipped' and --fill-gaps"
        )
        return Preset(_query("marten"), refusal=("select seq_id from mt_events where is_skipped", error))
    if plan.preset:
        return Preset(_query(plan.preset))
    if not source.is_database and dict(source.columns("from source")).keys() >= PARQUET_COPY_COLUMNS:
        return Preset(_query("rewind"), keeps_reserved_types=True)
    return Preset()


def _query(name: str) -> str:
    return (files(__package__) / f"{name}.sql").read_text("utf-8")


def _eventsourcing(source: Source, context: str) -> Preset:
    """Find an application's tables. Its context is called `PREFIX.NAME`, and that of its snapshots has a suffix."""
    application = context.removesuffix(SNAPSHOTS_SUFFIX).rpartition(".")[2]
    purpose = "snapshots" if context.endswith(SNAPSHOTS_SUFFIX) else "events"

    def setting(name: str) -> str:
        return os.environ.get(f"{application.upper()}_{name}", os.environ.get(name, "")).strip()

    stream, refusal = "e.originator_id", None
    if isinstance(source, SQLite):
        table, tracking, position = f"stored_{purpose}", "tracking", "rowid"
        exists = "select 1 from sqlite_master where name = {}"
        if setting("ORIGINATOR_ID_TYPE").lower() != "text":
            stream = f"hyphenated_uuid({stream})"
            no_uuid = "length(replace(originator_id, '-', '')) <> 32 or originator_id glob '*[^0-9a-f-]*'"
            error = "the ID {!r} is no UUID: set ORIGINATOR_ID_TYPE=text, as for the application"
            refusal = f"select originator_id from {table} where {no_uuid}", error
    else:
        schema, position = quoted(setting("POSTGRES_SCHEMA") or "public"), "notification_id"
        table, tracking = (f"{schema}.{quoted(f'{application.lower()}_{each}')}" for each in (purpose, "tracking"))
        exists = "select 1 where to_regclass({}) is not null"
    marks = ""
    if purpose == "events" and source.all(exists.format(literal(tracking))):
        marks = _query("eventsourcing-tracking").format(table=tracking)
    if source.all(exists.format(literal(table))):
        query = _query(f"eventsourcing-{purpose}").format(table=table, position=position, stream=stream)
        return Preset(query, marks, refusal, keeps_positions=purpose == "events", may_be_empty=True)
    if marks:  # A materialized view has only tracking.
        return Preset(NO_EVENTS, marks, may_be_empty=True)
    raise InvalidArgument(
        f"the source has no table {table}: name the application as in --context eventsourcing.NAME, and set "
        "POSTGRES_SCHEMA as for the application"
    )
