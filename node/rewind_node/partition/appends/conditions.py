"""The leader's check of append conditions, against the applied events and then the overlay of unapplied ones.

A check never waits, and does a bounded amount of work. If that does not suffice it is *undecided*: the append is
refused, and the client reads the events itself and tries again from a later position. See `docs/design/tags.md`.

The applied events and the overlay each get a check's budget, and a check takes at least one step.

If the matching event has one of the append's IDs, the leader reads the neighbouring positions, and returns the first
result if the append repeats them in the same streams. The check is undecided while that event is unapplied. Nodes have
no index of IDs, which would need a row for every event, whereas a tag costs one only where it is wanted. An append that
differs only in a tag that its condition names gets `INVALID`, also if it expects versions: after a conflict, its caller
would write the event twice.
"""

from collections.abc import Iterator
from itertools import chain, islice
from typing import Any, NamedTuple

from rewind_cluster.batches import AppendRun
from rewind_cluster.clock import microseconds
from rewind_cluster.columns import ID_BYTES, starts, unpack_events
from rewind_cluster.entry import Entry
from rewind_cluster.names import MESSAGE_BYTES_MAX
from rewind_cluster.protocol.client_messages import ANY_VERSION, Code
from rewind_cluster.protocol.ranges import unpack_rows
from rewind_cluster.queries import Query, check_query
from rewind_cluster.repetitions import Difference, fingerprint, fingerprints, first_difference, named_tags
from rewind_node.network.clients import Client
from rewind_node.partition.appends.overlay import Overlay, OverlayEvent, stream_of_each_event
from rewind_node.partition.applied.applying import EventIndex
from rewind_node.partition.applied.mismatch import Mismatch
from rewind_node.partition.reads.range_reader import Limits, Range, RangeReader
from rewind_node.partition.reads.selection import Selection
from rewind_node.partition.reads.stream_reader import OtherTagsError, deduplicated_answer

# Budgets are in the bytes of `Range.cost`. A MiB takes a few milliseconds.
CHECK_COST_MAX = 512 * 1024
CLIENT_COST_MAX = 1024 * 1024  # for one connection in one turn
# Beyond this in one turn, each further connection gets one check, up to twice as much, so a flood starves no other.
NODE_COST_MAX = 2 * 1024 * 1024
NAME_COST = 512  # for preparing a query, for each of its types and tags
EVENT_COST = 128  # for examining an event in the overlay or in a row

OVERLAY_IDLE_US = 10_000_000  # An overlay makes appends slower, so it is dropped when it has been unused for so long.
OVERLAY_EVENTS_MAX = 200_000  # It is also dropped at this size, which bounds its memory.


class Repetition(NamedTuple):
    """An append that is already stored. `answer` is its first result, or a refusal if the stored tags differ.

    The answer lacks the sequence number.
    """

    answer: list[Any]


class _StoredEvent(NamedTuple):
    position: int
    timestamp: int
    stream: str
    version: int
    id: bytes
    type: str
    data: bytes
    metadata: bytes | None


class _UndecidedError(Exception):
    """The check cannot finish now."""


class Conditions:
    """The conditions of one leader during one term. `costs` has what each connection has cost the node in this turn."""

    def __init__(self, index: EventIndex, ranges: RangeReader, costs: dict[Client, int]) -> None:
        self.overlays: dict[int, Overlay] = {}  # A context's first condition creates its overlay.
        self._index = index
        self._ranges = ranges
        self._costs = costs
        self._cost = 0  # the cost of the current check

    def check(
        self, client: Client, context: int, single: AppendRun, *, head: int, expired: int
    ) -> Mismatch | Repetition | None:
        """Return None if an append's condition holds. Raises `ClusterError` if its query is invalid.

        `head` and `expired` are the context's newest and last expired position, at the end of the log.
        """
        condition = single.condition
        assert condition is not None
        overlay = self.overlays.get(context) or self.overlays.setdefault(context, Overlay(head))
        overlay.unused_since = None
        after = expired if condition.after is None else condition.after
        undecided = Mismatch(Code.UNDECIDED, expected=after)
        sees_all = overlay.start <= max(after, self._index.position(context))
        if not (sees_all and after <= head and self._has_budget(client)):
            return undecided
        self._cost = 0
        try:
            query = Query(check_query(condition.query))
            event = self._first_match(context, query, condition.prefix, after)
            if after < expired:  # The condition cannot be checked, but the append may be stored already.
                return (self._repetition(context, single, query, event) if event else None) or undecided
            if event is None:
                return None
            if event.stream in overlay.deletions:  # The event may be deleted, and the deletion acknowledged.
                return undecided
            repetition = self._repetition(context, single, query, event)
            return repetition or Mismatch(Code.CONDITION_FAILED, expected=after, actual=event.position)
        except _UndecidedError:
            return undecided
        finally:
            self._costs[client] = self._costs.get(client, 0) + self._cost

    def applied(self, entry: Entry) -> None:
        """Remove an applied entry's events from its context's overlay, and drop an overlay that is unused."""
        overlay = self.overlays[entry.context]
        overlay.forget(self._index.position(entry.context))
        if overlay.unused_since is None:
            overlay.unused_since = entry.timestamp
        elif microseconds(entry.timestamp - overlay.unused_since) > OVERLAY_IDLE_US:
            del self.overlays[entry.context]

    def accepted(self, context: int, position: int, run: AppendRun) -> None:
        """Add a run that begins at `position` to its context's overlay."""
        self.overlays[context].add(position, run)
        if len(self.overlays[context].events) > OVERLAY_EVENTS_MAX:
            del self.overlays[context]

    def _has_budget(self, client: Client) -> bool:
        total = sum(self._costs.values())
        if client not in self._costs:
            return total < 2 * NODE_COST_MAX
        return self._costs[client] < CLIENT_COST_MAX and total < NODE_COST_MAX

    def _first_match(self, context: int, query: Query, prefix: str, after: int) -> _StoredEvent | OverlayEvent | None:
        selection = Selection.of(query, prefix)
        while after < self._index.position(context):
            if self._cost >= CHECK_COST_MAX:
                raise _UndecidedError
            events, after = self._read(context, after, selection, Limits(1, 1, CHECK_COST_MAX - self._cost))
            if event := next(events, None):
                return event
        self._cost += NAME_COST * (1 + query.name_count)
        return self._first_in_overlay(self.overlays[context], query, prefix, after)

    def _first_in_overlay(self, overlay: Overlay, query: Query, prefix: str, after: int) -> OverlayEvent | None:
        # This has a budget of its own, so that a check which has got through the applied events can finish.
        cost_max = self._cost + CHECK_COST_MAX
        found = []
        for events in overlay.candidates(query) if overlay.events else ():
            for event in events:
                if event.position > after and event.stream.startswith(prefix) and query.matches(event.type, event.tags):
                    found.append(event)
                    break
                self._cost += EVENT_COST * (1 + len(event.tags) // 4)
                if self._cost > cost_max:
                    raise _UndecidedError
        return min(found, default=None)

    def _repetition(
        self, context: int, single: AppendRun, query: Query, match: _StoredEvent | OverlayEvent
    ) -> Repetition | None:
        """Return the answer to an append that is already stored, with `match` among its events, or None for any other.

        Raises `_UndecidedError` if that cannot be known yet.
        """
        first = _first_position(single, query, match)
        if first is None:
            return None
        if isinstance(match, OverlayEvent):  # The first append may still be lost.
            raise _UndecidedError
        places = list(enumerate(stream_of_each_event(single), first))
        stored = self._read_append(context, first, len(places))
        is_in_place = [(each.position, each.stream) for each in stored] == places
        return _compare_contents(single, stored) if is_in_place else None

    def _read_append(self, context: int, first: int, count: int) -> list[_StoredEvent]:
        """Return up to `count` events from position `first` on, and all of them if they are one append.

        An append lies within one run, and a read returns at least that, unless it has to remove erased fields. Then
        this raises `_UndecidedError`.
        """
        events, through = self._read(context, first - 1, Selection(), Limits(count, MESSAGE_BYTES_MAX, CHECK_COST_MAX))
        stored = list(islice(events, count))
        is_cut = through < first + count - 1 <= self._index.position(context)
        if is_cut and self._index.deletions.may_affect(context, self._index.streams.segments.compacted + 1):
            raise _UndecidedError
        return stored

    def _read(
        self, context: int, after: int, selection: Selection, limits: Limits
    ) -> tuple[Iterator[_StoredEvent], int]:
        """Return the matching events of one range, and where the range ends."""
        found = self._ranges.read(self._index, context, after, selection, limits, reverse=False)
        self._cost += found.cost + EVENT_COST * found.events
        return _events_in(found), found.through


def _first_position(single: AppendRun, query: Query, match: _StoredEvent | OverlayEvent) -> int | None:
    """Return the position at which an append would begin if `match` were one of its events, or None if it cannot be."""
    # Marks and expected versions are checked before the condition, and a repetition does not pass those checks.
    if single.marks or set(single.expected) != {ANY_VERSION} or match.id not in single.events:
        return None
    own = unpack_events(single.events)
    metadatas = own.metadatas or [None] * own.event_count
    same_id = [number for number, each in enumerate(_split_ids(own.ids)) if each == match.id]  # Events may share an ID.
    matching = (number for number in same_id if query.matches_packed(own.types[number], metadatas[number]))
    offset = next(chain(matching, same_id), None)  # One that does not match may only have other tags.
    return match.position - offset if offset is not None and offset < match.position else None


def _compare_contents(single: AppendRun, stored: list[_StoredEvent]) -> Repetition | None:
    """Return the answer to an append whose events are `stored`, or None if an ID, a type or data differ first."""
    named = named_tags(single.condition)
    found = b"".join(fingerprint(each.id, each.type, each.data, each.metadata, named) for each in stored)
    match first_difference(found, fingerprints(unpack_events(single.events), named)):
        case None:
            last_events = (stored[stop - 1] for _, stop in starts(single.counts, len(single.streams)))
            ends = [(each.version, each.position, each.timestamp) for each in last_events]
            return Repetition(deduplicated_answer(ends, single.parts))
        case index, Difference.TAGS:
            return Repetition(OtherTagsError(stored[index].stream, stored[index].id, stored[index].version).answer)
        case _:
            return None


def _events_in(found: Range) -> Iterator[_StoredEvent]:
    for row in unpack_rows(found.frame(), found.after + 1, found.through) if found.rows else ():
        ids, types, datas, metadatas = unpack_events(row.events)
        columns = _split_ids(ids), types, datas, metadatas or [None] * len(types)
        yield from map(_StoredEvent._make, zip(*row.by_event(), *columns, strict=True))


def _split_ids(ids: bytes) -> list[bytes]:
    return [ids[start : start + ID_BYTES] for start in range(0, len(ids), ID_BYTES)]
