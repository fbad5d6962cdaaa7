"""The check that no truncation or deletion after an export's end has taken events from the export's range.

The export has the tombstones of its own range, but not those of such *later deletions*, so a copy would look complete.
A deleted event keeps its position, which a reader sees as a *hole*. If a partition has more holes than the exported
tombstones account for, a later deletion has made them, and the export fails.

A hole does not say which stream it belonged to, and compaction also removes its exact time. So the holes can leave it
open whether events are missing. Failing would then be wrong for good if none are. Instead, each stream that may lack
events gets a filler, so that commands on a copy refuse it, as they do in the original.
"""

from collections import defaultdict
from collections.abc import Iterator
from contextlib import closing
from dataclasses import dataclass
from datetime import datetime
from typing import NamedTuple

from rewind.arguments import Consistency, check_until
from rewind.blocking.store import Store
from rewind.calls.seen_events import find_seen
from rewind.calls.steps import run_steps
from rewind.cli.transfer.partition_reads import read_partition
from rewind.core.base.request_types import FRESH
from rewind.core.base.requests import Request
from rewind.core.base.rows import Filter
from rewind.core.reading.seek import seek_checkpoint_limit, seek_oldest, seek_time
from rewind.errors import RewindError
from rewind.events import Event
from rewind.formats.lost_beginnings import REMOVALS, WHOLE_EXPORT, LostBeginnings
from rewind.tokens import make_token, parse_token
from rewind_cluster.deletion.requests import Tombstone


class Bound(NamedTuple):
    """The last position up to a time. Unless it `is_exact`, the holes right after it may be older than that time."""

    position: int
    is_exact: bool = True


class Span(NamedTuple):
    """An export's range in one partition, and the replica that it was read from if that is not the leader."""

    partition: int
    start: Bound
    end: Bound
    node_id: str | None = None


def spans_of(store: Store, stream: str | None, after: datetime | None, end: datetime | int | str) -> list[Span]:
    """Return a range that was just read, in a stream's partition or else in all. `end` is a time or a checkpoint."""
    calls, engine = store._calls, store._engine  # noqa: SLF001 - No public call says whether a position is exact.
    partitions = calls.partitions if stream is None else (store.partition_of(stream),)

    def seek(partition: int, time: datetime | int | None) -> Request:
        if time is None:  # The range begins after the events that are due to expire.
            request = seek_oldest(calls.origin, partition, FRESH, calls.timeout_us)
            request.accept = lambda message, _: Bound(message.due)
        else:
            request = seek_time(check_until(time), calls.origin, partition, FRESH, calls.timeout_us)
            request.accept = lambda message, _: Bound(
                message.after, message.is_exact or message.after >= message.position
            )
        return request

    starts = engine.execute_all({each: seek(each, after) for each in partitions})
    if isinstance(end, str):
        positions = parse_token("checkpoint", end)[1]
        ends = {each: Bound(positions.get(each, 0)) for each in partitions}
    else:
        ends = engine.execute_all({each: seek(each, end) for each in partitions})
        # Nodes before 0.11.0 call no position exact. It is, if the next event still exists.
        following = {each: bound.position + 1 for each, bound in ends.items() if not bound.is_exact}
        for each in run_steps(find_seen(calls.origin, following, calls.timeout_us), engine):
            ends[each] = Bound(ends[each].position)
    return [Span(each, starts[each], ends[each]) for each in partitions if starts[each].position <= ends[each].position]


@dataclass(slots=True)
class _Holes:
    """The holes between the events that were read in one partition."""

    first: int = 0  # the positions of the first and the last event
    last: int = 0
    first_hole: int = 0
    balance: int = 0  # the holes, less all events that the tombstones have removed
    unexplained: int = 0  # the same, but a tombstone accounts only for the holes before it
    has_removals: bool = False
    has_erased_removals: bool = False  # They are taken to have removed as much as they can have.

    def add(self, event: Event, removed: int) -> None:
        if self.first and (count := event.position - self.last - 1):
            self.first_hole = self.first_hole or self.last + 1
            self.balance += count
            self.unexplained += count
        self.first, self.last = self.first or event.position, event.position
        if removed:
            self.balance, self.unexplained = self.balance - removed, max(0, self.unexplained - removed)
            self.has_removals, self.has_erased_removals = True, self.has_erased_removals or event.erased

    def judge(self, span: Span) -> tuple[int, bool]:
        """Return the first position that a later deletion may have taken or 0, and whether one was certainly taken."""
        start, end = span.start.position, max(span.end.position, self.last)
        leading = max(0, (self.first or end + 1) - start - 1)
        trailing = end - self.last if self.first else 0
        certain = max(self.unexplained, self.balance + (leading if span.start.is_exact else 0)) + trailing
        first_hole = start + 1 if leading else self.first_hole or (self.last + 1 if trailing else 0)
        # How much a tombstone has removed is known, but not how much of that was older than the range.
        is_vague = self.has_removals and (start > 0 or self.has_erased_removals)
        if first_hole and (certain or is_vague or (leading and not span.start.is_exact)):
            return first_hole, certain > 0
        return (0 if span.end.is_exact else end + 1), False


class Exported:
    """The streams and the holes of an export. `is_continuation`: an earlier export has the streams' beginnings."""

    def __init__(self, *, is_continuation: bool = False) -> None:
        self.streams = LostBeginnings(is_continuation=is_continuation)
        self.holes: defaultdict[int, _Holes] = defaultdict(_Holes)

    def add(self, event: Event) -> None:
        """Record the next event. Raises `RewindError` if it does not follow its stream's last one."""
        self.holes[event.partition].add(event, self.streams.add(event))

    def close(self) -> None:
        """Delete the temporary file."""
        self.streams.close()


class LaterDeletions:
    """The check of one export, of a `stream` or else of a `prefix`."""

    def __init__(self, store: Store, exported: Exported, stream: str | None, prefix: str) -> None:
        self._store = store
        self._exported = exported
        self._stream = stream
        self._prefix = stream or prefix

    def check(self, span: Span) -> Iterator[str]:
        """Mark and yield the streams that may lack events. Raises `RewindError` if events are certainly missing."""
        streams = self._exported.streams
        if not self._prefix:
            first_hole, is_certain = self._exported.holes[span.partition].judge(span)
        elif any(self._suspects(span, span.start.position + 1)):
            # Other streams' events look like holes, so the range is read again without the filter.
            first_hole, is_certain = self._judge_all_streams(span)
        else:
            return
        is_certain = is_certain and not self._precedes_split(span)
        for first in self._suspects(span, first_hole) if first_hole else ():
            stream = first.stream
            has_lost = is_certain or (span.start == Bound(0) and streams.lacks_beginning(stream, first.version))
            if has_lost and first.type != Tombstone.DELETED:  # Nobody can use a deleted stream's events any more.
                raise RewindError(
                    "the export is incomplete: a later truncation or deletion has removed events of its range, perhaps "
                    f"from stream {stream!r}; {WHOLE_EXPORT}"
                )
            if streams.mark(stream):
                yield stream

    def _precedes_split(self, span: Span) -> bool:
        """Return whether a range may begin before a split, where the events of sibling partitions have left holes."""
        calls, engine = self._store._calls, self._store._engine  # noqa: SLF001 - No public call names the ancestors.
        parents = [each for each, children in calls._routing.ancestors.items() if children > 1]  # noqa: SLF001
        if not parents or span.node_id:  # A read at a chosen replica begins at position 0.
            return bool(parents)
        limit = seek_checkpoint_limit(parents[-1], calls.origin, span.partition, FRESH, calls.timeout_us)
        return bool(span.start.position <= engine.execute(limit).after)

    def _judge_all_streams(self, span: Span) -> tuple[int, bool]:
        with closing(Exported()) as everything:
            start, end = span.start.position, span.end.position
            for event in read_partition(self._store, span.partition, Filter(), start, end, span.node_id):
                everything.add(event)
            first_hole, is_certain = everything.holes[span.partition].judge(span)
        return first_hole, is_certain and all(self._is_exported(each.stream) for each in self._tombstones(span, ""))

    def _suspects(self, span: Span, first_hole: int) -> Iterator[Event]:
        """Yield the first event of each stream from which a later deletion has removed unexported events."""
        for tombstone in self._tombstones(span, self._prefix):
            if not self._is_exported(stream := tombstone.stream):
                continue
            # Anybody can append an event that looks like a tombstone, so the stream is asked what is left.
            token = make_token(self._store._calls.origin, {span.partition: tombstone.position})  # noqa: SLF001 - not public
            consistency: Consistency = "any" if span.node_id else "leader"
            first = next(self._store.read(stream, after=None, limit=1, consistency=consistency, at_least=token), None)
            if first and first.position > first_hole and self._exported.streams.lacks_before(stream, first.version):
                yield first

    def _tombstones(self, span: Span, prefix: str) -> Iterator[Event]:
        removals = Filter(REMOVALS, prefix)
        return read_partition(self._store, span.partition, removals, span.end.position, None, span.node_id)

    def _is_exported(self, stream: str) -> bool:
        return stream == self._stream if self._stream else stream.startswith(self._prefix)
