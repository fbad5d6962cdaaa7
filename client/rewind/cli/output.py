"""Formatting of results, as text and as JSON. `rewind.cli.terminal` escapes them."""

import json
from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from typing import Any

from rich import box
from rich.console import Console
from rich.table import Table
from rich.text import Text

from rewind.cli.terminal import EscapingConsole, EscapingTable
from rewind.events import Event
from rewind.formats.json_values import minified
from rewind.formats.lines import data_fields, metadata_fields
from rewind.formats.metadata import json_metadata
from rewind_cluster.causes import CAUSE_STAMP_KEY, PROVENANCE_KEY
from rewind_cluster.tags import split_tags
from rewind_cluster.util.terminal import escape_text as escape_text  # noqa: PLC0414 - commands import it from here

UNWRAPPED_WIDTH = 10_000  # wider than any line


def result_console(*, stderr: bool = False) -> Console:
    """Return the console for results. It does not wrap lines in a file or a pipe, so that they can be searched."""
    console = EscapingConsole(stderr=stderr)
    if not console.is_terminal:
        console.width = UNWRAPPED_WIDTH
    return console


def result_table(*, plain: bool) -> Table:
    """Return a table without columns yet. `plain`: for a file or a pipe."""
    return EscapingTable(box=None if plain else box.SIMPLE_HEAD, pad_edge=False, padding=(0, 2, 0, 0))


def text_table(
    columns: Sequence[str], rows: Iterable[Iterable[str | Text]], *, right: Collection[str] = (), plain: bool = True
) -> Table:
    """Return a table whose `str` cells are escaped and never read as markup. `right`: the right-aligned columns."""
    table = result_table(plain=plain)
    for column in columns:
        table.add_column(column, justify="right" if column in right else "left", overflow="fold")
    for row in rows:
        table.add_row(*(cell if isinstance(cell, Text) else Text(escape_text(cell)) for cell in row))
    return table


def event_fields(event: Event) -> dict[str, Any]:
    """Return an event's JSON fields. `data_text` repeats `data_base64` readably if the data is UTF-8."""
    return {
        "stream": event.stream,
        "version": event.version,
        "type": event.type,
        **_data_fields(event.data),
        "id": str(event.id),
        **metadata_fields(event.packed_metadata),
        "timestamp": str(event.timestamp),
        "time": format_time(event.time),
        "position": event.position,
        "partition": event.partition,
        **({"erased": True} if event.erased else {}),
        **({"is_tombstone": True} if event.is_tombstone else {}),
    }


def _data_fields(data: bytes) -> dict[str, Any]:
    fields = data_fields(data)
    if "data_base64" in fields:
        with suppress(UnicodeDecodeError):
            fields["data_text"] = data.decode()
    return fields


def format_time(time: datetime) -> str:
    """Format a time as ISO 8601, in UTC."""
    return time.astimezone(UTC).isoformat(timespec="microseconds").replace("+00:00", "Z")


def format_data(data: bytes) -> str:
    """Format event data for display."""
    try:
        text = data.decode()
    except UnicodeDecodeError:
        return f"<{len(data)} bytes>"
    if escape_text(text) == text:
        return text
    if (one_line := minified(data)[0]) is not None:
        return escape_text(one_line.decode())  # JSON of several lines
    return "'" + escape_text(text.replace("\\", "\\\\")) + "'"


def format_metadata(event: Event) -> str:
    """Format an event's tags and metadata for display, if it has any."""
    tags, packed = split_tags(event.packed_metadata)
    if metadata := json_metadata(packed):
        metadata = {key: value for key, value in metadata.items() if key not in {PROVENANCE_KEY, CAUSE_STAMP_KEY}}
    text = "".join(f"  {escape_text(json.dumps(each, ensure_ascii=False))}" for each in (tags, metadata) if each)
    return f"{text}  <{len(packed or ())} bytes of metadata>" if metadata is None else text
