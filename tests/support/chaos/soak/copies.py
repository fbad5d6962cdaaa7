"""The checks of the exports: the last that ran beside the load, and one more of each kind after the load has ended.

The lines are imported first, so that the checks see what a user of the copy would.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from functools import reduce
from typing import NamedTuple

import duckdb
import msgspec

import rewind
from chaos.faults.moving_faults import COMMAND
from chaos.soak.bank import CODEC, Moved, evolve, initial
from chaos.soak.deployment import run_command
from chaos.soak.exporting import LINES, PARQUET, export_lines, export_parquet
from chaos.soak.history import History
from chaos.soak.site import CALL_S, Journal, Site
from rewind import Event
from rewind.events import TOMBSTONE_TYPES
from rewind_node.testing import MemoryCluster


class Row(NamedTuple):
    """What both kinds of copy keep of an event."""

    stream: str
    id: str
    type: str
    data: bytes
    tags: list[str]

    @classmethod
    def of(cls, event: Event) -> Row:
        """Return an event's row."""
        return cls(event.stream, str(event.id), event.type, event.data, list(event.tags))


def check_copies(site: Site, stored: Sequence[Event], history: History) -> Iterator[tuple[str, bool]]:
    """Check each kind of copy as the exporter has left it, and again after a further export."""
    for name, export, read in (LINES, export_lines, _imported_lines), (PARQUET, export_parquet, _parquet_rows):
        starts = [list(map(int, heads)) for kind, *heads in site.read(Journal.EXPORTS) if kind == name]
        yield f"{len(starts)} exports to {name} have succeeded beside the load", bool(starts)
        if starts:
            wrong = wrong_streams(read(site), history, starts[-1])
            which = f"each of {len(wrong)} streams such as {wrong[0]}" if wrong else "each stream"
            yield f"in the last {name}, {which} has a state that it had at the start or later", not wrong
            if wrong:
                continue  # The copy stays as it is, to be examined.
        error = export(site)
        is_equal = not error and _by_stream(read(site)) == _by_stream(map(Row.of, stored))
        yield f"{name} equals the events after the load {error}".strip(), is_equal


def _imported_lines(site: Site) -> list[Row]:
    with MemoryCluster(partitions=1) as cluster, rewind.connect(cluster.url, credentials="", timeout=CALL_S) as store:
        run_command(*COMMAND, "--servers", cluster.url, "--timeout", CALL_S, "import", site.directory / LINES)
        return list(map(Row.of, store.read_all()))


def _parquet_rows(site: Site) -> list[Row]:
    query = "select stream, id, type, coalesce(encode(data), data_bytes), tags from read_parquet(?) order by version"
    with duckdb.connect() as database:
        return list(map(Row._make, database.execute(query, [f"{site.directory / PARQUET}/*/*.parquet"]).fetchall()))


def _by_stream(rows: Iterable[Row]) -> dict[str, list[Row]]:
    streams = defaultdict(list)
    for row in rows:
        streams[row.stream].append(row)
    return streams


def wrong_streams(rows: Iterable[Row], history: History, start: Sequence[int]) -> list[str]:
    """Return the streams that are wrong in a copy. `start` has the partitions' positions before the export."""
    copy = _by_stream(rows)
    return sorted(each for each in {*copy, *history} if not _is_right(copy[each], history.get(each, []), start))


def _is_right(rows: list[Row], events: list[Event], start: Sequence[int]) -> bool:
    """Return whether the rows have a stream's events from one of its beginnings on, both as of the start or later.

    Tombstones are not compared, because an import may repeat a deletion and so make its own.
    """
    by_id = {str(event.id): event for event in events if not event.is_tombstone}
    content = [row for row in rows if row.type not in TOMBSTONE_TYPES]
    if not events or any(row.id not in by_id for row in content):
        return False
    if events[-1].type == "$deleted" and not content:
        return True
    at_start = [event for event in events if event.position <= start[event.partition - 1]]
    copied = [by_id[row.id] for row in content]
    oldest, last = max(_beginnings(at_start)), max((event.version for event in copied), default=0)
    states = (
        [event for event in by_id.values() if first <= event.version <= last]
        for first in _beginnings(events)
        if first >= oldest
    )
    is_erased = any(each.type == "$erased" for each in (*at_start, *rows))
    may_have_name = events[-1].type == "$erased" and not is_erased  # The history no longer has it.
    balance = sum(value.cents for value in map(CODEC.decode, events[:last]) if isinstance(value, Moved))
    return (
        all(event.version <= last or event.is_tombstone for event in at_start)
        and copied in states
        and (may_have_name or content == list(map(Row.of, copied)))
        and reduce(evolve, map(CODEC.decode, copied), initial()).cents == balance
    )


def _beginnings(events: list[Event]) -> Iterator[int]:
    """Yield each version with which a stream has begun at some time."""
    yield 1
    for event in events:
        if event.type in ("$truncated", "$deleted"):
            yield msgspec.json.decode(event.data).get("before", event.version)
