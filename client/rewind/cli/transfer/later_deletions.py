"""Later deletions: truncations and deletions after an export's end that have taken events from its range.

The export lacks their tombstones, so a copy would look complete. The *suspects* are the streams that have such a
tombstone, and of which the export lacks a removed version. That version may also lie outside the range, and the range's
holes do not always answer the question; see `rewind.cli.transfer.holes`.

Only a read with a fixed end needs this module: `export --until` and `sql --until`. Any other export goes on instead.
For each suspect, the first row of this table that applies decides:

    the range                                                          without `allows_loss`   with it
    has no hole that a later removal can have made                     passes                  passes
    begins at the start, and the stream skips a version within it      fails                   as below
    has more holes than its own tombstones explain, and no split       fails                   as below
    ends exactly, and the tombstone has removed only younger events    passes                  passes
    is in doubt                                                        filler and warning      filler and warning

With a stream or a prefix, the holes are counted by a second read without the filter, and only if there is a suspect.
They then prove a loss only if all later removals are of selected streams.
"""

from collections.abc import Iterator
from contextlib import closing
from datetime import datetime
from functools import cache
from itertools import takewhile
from typing import NamedTuple

from rewind.arguments import check_until
from rewind.blocking.store import Store
from rewind.calls.calls import After
from rewind.cli.transfer.holes import Holes, Suspicion
from rewind.cli.transfer.line_writer import LineWriter
from rewind.cli.transfer.missing_versions import MissingVersions
from rewind.cli.transfer.partition_reads import (
    Bound,
    Span,
    left_by,
    may_precede_split,
    read_partition,
    read_to_ends,
    spans_of,
)
from rewind.cli.transfer.temporary_tables import collected
from rewind.core.base.rows import Filter
from rewind.errors import RewindError
from rewind.events import Event
from rewind.formats.tombstones import REMOVALS
from rewind_cluster.wire import UINT_MAX


class RangeLostError(RewindError):
    """A later truncation or deletion has certainly removed events of a range. The message names no way out."""


class Removal(NamedTuple):
    """The tombstone of a later truncation or deletion, and the first event that its stream has left."""

    tombstone: Event
    first: Event


def write_until(writer: LineWriter, after: After, until: datetime | int, *, allows_loss: bool) -> Iterator[str]:
    """Write a range with a fixed end, and yield the streams that may lack events of it. Raises `RangeLostError`."""
    store, stream = writer.store, writer.selection.stream
    if after is None and stream is not None:
        list(store.read_all(until=until, limit=0))  # This waits until no event up to `until` is still in flight.
        last = check_until(until)
        writer.write(takewhile(lambda event: event.timestamp <= last, store.read(stream, after=None)))
    else:
        writer.write(store.read_all(after=after, until=until, prefix=writer.selection.common_prefix, ordered=True))
    for span in _with_later_removals(writer, spans_of(store, stream, after, until)):
        yield from _check_range(writer, span, allows_loss=allows_loss)


def _with_later_removals(writer: LineWriter, spans: list[Span]) -> list[Span]:
    """Return the spans that may have suspects. One search in all partitions usually shows that there are none."""
    prefix = writer.selection.common_prefix
    ends = {each.partition: each.end.position for each in spans if prefix or writer.holes[each.partition].judge(each)}
    tombstones = read_to_ends(writer.store, ends, Filter(REMOVALS, prefix))
    partitions = {each.partition for each in tombstones if writer.selection.has(each.stream)}
    return [each for each in spans if each.partition in partitions]


def _check_range(writer: LineWriter, span: Span, *, allows_loss: bool) -> Iterator[str]:
    """Give a filler to each stream that may lack events of a range with a fixed end, and yield its name.

    Raises `RangeLostError` if events are certainly missing, unless that is allowed. Failing in doubt would be wrong for
    good if none are.
    """
    if not writer.selection.common_prefix:
        suspicion = writer.holes[span.partition].judge(span)
    else:
        # The events of other streams look like holes.
        has_suspects = any(_suspects_from(writer, span, span.start.position + 1))
        suspicion = _judge_all_streams(writer, span) if has_suspects else None
    if suspicion is None:
        return
    is_countable = not may_precede_split(writer.store, span)
    reaching_back = cache(lambda: _last_removal_reaching_back(writer.store, span))
    for tombstone, first in _suspects_from(writer, span, suspicion.position):
        has_skipped = span.start == Bound(0) and writer.streams.has_skipped_before(first.stream, first.version)
        if (has_skipped or (suspicion.is_certain and is_countable)) and not allows_loss:
            raise RangeLostError(
                f"a later truncation or deletion has removed events of its range, perhaps from stream {first.stream!r}"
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
