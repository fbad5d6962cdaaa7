"""Later deletions: truncations and deletions after an export's end that have taken events from its range.

The export lacks their tombstones, so a copy would look complete. The *suspects* are the streams that have such a
tombstone, and of which the export lacks a removed version. That version may also lie outside the range, and the range's
holes do not always settle the question; see `rewind.cli.transfer.holes`.
"""

from collections.abc import Iterator
from contextlib import closing
from functools import cache
from typing import NamedTuple

from rewind.blocking.store import Store
from rewind.cli.transfer.holes import Holes, Suspicion
from rewind.cli.transfer.line_writer import LineWriter
from rewind.cli.transfer.missing_versions import MissingVersions
from rewind.cli.transfer.partition_reads import Bound, Span, left_by, may_precede_split, read_partition
from rewind.cli.transfer.temporary_tables import collected
from rewind.core.base.rows import Filter
from rewind.errors import RewindError
from rewind.events import Event
from rewind.formats.tombstones import REMOVALS
from rewind_cluster.wire import UINT_MAX

WAYS_OUT = (
    "discard the output. An export without --after and --until has what is left, and replaces any earlier parts. "
    "Or accept the loss with --allow-incomplete"
)


class Removal(NamedTuple):
    """The tombstone of a later truncation or deletion, and the first event that its stream has left."""

    tombstone: Event
    first: Event


def suspects(writer: LineWriter, span: Span) -> Iterator[Removal]:
    """Yield the removals that may have taken events from a range which the writer has just written."""
    if writer.selection.common_prefix:  # The events of other streams look like holes.
        yield from _suspects_from(writer, span, span.start.position + 1)
    elif suspicion := writer.holes[span.partition].judge(span):
        yield from _suspects_from(writer, span, suspicion.position)


def check_range(writer: LineWriter, span: Span, *, allows_loss: bool) -> Iterator[str]:
    """Give a filler to each stream that may lack events of a range with a fixed end, and yield its name.

    Raises `RewindError` if events are certainly missing, unless that is allowed. Failing in doubt would be wrong for
    good if none are.
    """
    if not writer.selection.common_prefix:
        suspicion = writer.holes[span.partition].judge(span)
    else:
        suspicion = _judge_all_streams(writer, span) if any(suspects(writer, span)) else None
    if suspicion is None:
        return
    is_countable = not may_precede_split(writer.store, span)
    reaching_back = cache(lambda: _last_removal_reaching_back(writer.store, span))
    for tombstone, first in _suspects_from(writer, span, suspicion.position):
        has_skipped = span.start == Bound(0) and writer.streams.has_skipped_before(first.stream, first.version)
        if (has_skipped or (suspicion.is_certain and is_countable)) and not allows_loss:
            raise RewindError(
                "the export is incomplete: a later truncation or deletion has removed events of its range, perhaps "
                f"from stream {first.stream!r}; {WAYS_OUT}"
            )
        is_too_young = is_countable and span.end.is_exact and tombstone.position > reaching_back()
        if not is_too_young and writer.streams.set_incomplete(first.stream):
            yield first.stream


def _suspects_from(writer: LineWriter, span: Span, first_hole: int) -> Iterator[Removal]:
    store, selection = writer.store, writer.selection
    tombstones = _later_tombstones(store, span, selection.common_prefix)
    # If it waited for the read of each stream, the search might never catch up with an application that deletes.
    for tombstone in collected(each for each in tombstones if selection.has(each.stream)):
        # Anybody can append an event that looks like a tombstone, so the stream is asked what is left.
        for first in left_by(store, tombstone, selection.consistency, limit=1):
            if first.position > first_hole and writer.streams.lacks_before(first.stream, first.version):
                yield Removal(tombstone, first)


def _judge_all_streams(writer: LineWriter, span: Span) -> Suspicion | None:
    """Read a range again without the filter. A loss is certain only if no other stream can have had it."""
    holes, store = Holes(), writer.store
    with closing(MissingVersions()) as streams:
        for event in read_partition(store, span.partition, Filter(), span.start.position, span.end.position):
            holes.add(event, streams.add(event))
    suspicion = holes.judge(span)
    if suspicion and not all(writer.selection.has(each.stream) for each in _later_tombstones(store, span, "")):
        return suspicion._replace(is_certain=False)
    return suspicion


def _last_removal_reaching_back(store: Store, span: Span) -> int:
    """Return the position after which tombstones have removed only events that are younger than a range.

    From there on, the tombstones account for exactly the holes from there on. So the running balance of holes less
    removed events is at its lowest there, and returns to that value at the partition's end.
    """
    balance = lowest = 0
    found = previous = span.end.position
    with closing(MissingVersions()) as streams:
        for event in read_partition(store, span.partition, Filter(), previous, None):
            balance += event.position - previous - 1 - streams.add(event)
            previous = event.position
            if balance < lowest:
                lowest, found = balance, event.position
    return found if balance == lowest else UINT_MAX


def _later_tombstones(store: Store, span: Span, prefix: str) -> Iterator[Event]:
    return read_partition(store, span.partition, Filter(REMOVALS, prefix), span.end.position, None, span.node_id)
