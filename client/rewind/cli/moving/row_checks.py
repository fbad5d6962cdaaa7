"""The checks of a source's rows that precede the first write."""

from collections.abc import Iterable
from itertools import islice

from rewind.cli.moving.rows import locate
from rewind.cli.moving.selection import POSITION, STREAM, TYPE, VERSION, Selection
from rewind.cli.moving.sources.source import Row, Source
from rewind.errors import InvalidArgument
from rewind.events import TIMERS_TYPE, TOMBSTONE_TYPES
from rewind_cluster.names import shown

FAULTS_SHOWN = 20
GAP_MAX = 1_000_000  # A longer gap comes from a column that does not count events, and would fill the disks.
GAPS_MAX = 1_000_000  # So many gaps take about 200 MB.
RESERVED_TYPES = {*TOMBSTONE_TYPES, TIMERS_TYPE}
_REQUIRED = (
    (STREAM, "stream", "is empty"),
    (TYPE, "type", "is empty"),
    (VERSION, "version", "is no integer"),
    (POSITION, "position", "is no integer"),
)

Gaps = dict[tuple[str, int], int]  # by stream and first missing version, the number of missing versions


class RefusalError(InvalidArgument):
    """An error that comes with a line for each of the first faults."""

    faults: list[str]


def refuse(faults: Iterable[str], outcome: str) -> None:
    """Raise `RefusalError` if there are any faults."""
    if found := list(islice(faults, FAULTS_SHOWN + 1)):
        error = RefusalError(outcome if len(found) <= FAULTS_SHOWN else f"there are more like these; {outcome}")
        error.faults = found[:FAULTS_SHOWN]
        raise error


def check_row(row: Row, number: int, selection: Selection) -> None:
    """Refuse a row that has no place in a stream, or whose type would delete rows of read models or fire timers."""
    for index, field, fault in _REQUIRED:
        if row[index] is None and field in selection.fields:
            raise InvalidArgument(
                f"{locate(row, number)}: column {shown(selection.fields[field])}: the {field} {fault}; correct the "
                f"row, leave it out with --query, or take another column with --column {field}=NAME"
            )
    if row[TYPE] in RESERVED_TYPES and not selection.preset.keeps_reserved_types:
        raise InvalidArgument(
            f"{locate(row, number)}: column {shown(selection.fields['type'])}: Rewind's libraries would act on the "
            f"type {row[TYPE]}; rename it in --query"
        )


def check_order(source: Source, selection: Selection, *, fill_gaps: bool) -> Gaps:
    """Refuse versions that cannot be kept and rows without an order. Return the gaps to fill."""
    table, gaps = f"({selection.query}) q", Gaps()
    faults: list[str] = []
    if "version" in selection.fields:
        is_reversed = "position < earlier" if selection.preset.keeps_positions else "false"
        suspects = source.all(
            "select stream, version, previous from (select stream, version, position, lag(position) over w as earlier, "
            f"coalesce(lag(version) over w, 0) as previous from {table} "
            "window w as (partition by stream order by version)) neighbours "
            f"where version - 1 <> previous or {is_reversed} limit {(GAPS_MAX if fill_gaps else FAULTS_SHOWN) + 1}"
        )
        if len(suspects) > GAPS_MAX:
            faults.append(f"the versions have over {GAPS_MAX} gaps: if they count across streams, they are positions")
        for stream, version, previous in suspects:
            if fill_gaps and previous >= 0 and 0 < version - 1 - previous <= GAP_MAX:
                gaps[stream, previous + 1] = version - 1 - previous
            elif len(faults) <= FAULTS_SHOWN:
                faults.append(f"stream {stream!r} {_version_fault(version, previous, selection)}")
    elif "position" in selection.fields:
        repeated = f"select stream, position from {table} group by 1, 2 having count(*) > 1 limit {FAULTS_SHOWN + 1}"
        faults += [
            f"stream {stream!r} has position {position} twice, so its order is unknown: give --column version=NAME"
            for stream, position in source.all(repeated)
        ]
    if selection.preset.keeps_positions:
        steps = f"select position, position - coalesce(lag(position) over (order by position), 0) as step from {table}"
        unfit = f"select position from ({steps}) s where step not between 1 and {GAP_MAX + 1} limit {FAULTS_SHOWN + 1}"
        faults += [position_fault(position) for (position,) in source.all(unfit)]
    refuse(faults, "nothing was written")
    return gaps


def position_fault(position: int) -> str:
    """Return the error for a position that cannot be kept."""
    return f"position {position} cannot be kept: it is taken, or follows a gap of over {GAP_MAX}; change it in --query"


def _version_fault(version: int, previous: int, selection: Selection) -> str:
    if version < 1 or previous < 0:
        return f"has version {min(version, previous)}: if streams begin at 0, give --first-version 0"
    if version == previous:
        return f"has version {version} twice: if tenants share the name, add the tenant to it in --query"
    if version == previous + 1:
        return f"has version {version} at a lower position than version {previous}, so both cannot be kept"
    missing = f"lacks version {previous + 1}" + (f" to {version - 1}" if version > previous + 2 else "")
    if version - 1 - previous > GAP_MAX:
        return f"{missing}, too many to fill: if the column counts across streams, make it the position"
    if selection.preset.keeps_positions:
        return f"{missing}, so its aggregate could not be loaded: leave it out with --query"
    return f"{missing}: restore the rows, or give --fill-gaps"
