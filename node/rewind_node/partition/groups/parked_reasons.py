"""The removal of the reasons of parked events whose content is erased, deleted or expired.

A reason is often the text of an exception, which may quote the event. Reasons are stored in the log's group records, in
snapshots and in checkpoints. Compaction removes all group records and snapshots before the snapshot that follows a
deletion. So the leader keeps two rules, by which a reason is gone from the files as soon as its event is:

- Before it logs a snapshot, it replaces those reasons, by parking the events again. Every version applies that alike.
- It logs no reason for an event whose content is gone already.
"""

from collections import defaultdict, deque
from collections.abc import Collection, Iterator
from itertools import islice, repeat

from msgspec.structs import replace

from rewind_cluster.deletion.erasure import ERASED_REASON
from rewind_cluster.group_records import Replay, Settle, pack_operation
from rewind_cluster.protocol.group_messages import NO_MEMBER, Park
from rewind_cluster.protocol.ranges import unpack_rows
from rewind_node.partition.applied.applying import EventIndex
from rewind_node.partition.indexes.deletion_table import StreamDeletions
from rewind_node.partition.reads.range_reader import Limits, RangeReader
from rewind_node.partition.reads.selection import Selection

PREPARE_COST_MAX = 2 * 1024 * 1024  # The lookups of one turn read this much, which takes about 5 ms.
LOOKUPS_MAX = 256  # They are so many at most.
LOOKUP_LIMITS = Limits(256, 64 * 1024, 1)  # A lookup also finds the next events of the entry, which it reads anyway.

Place = tuple[str, int]  # an event's stream and version


class _KnownEvents:
    """The parked events that were looked up. Each applied deletion updates them, so none is looked up twice."""

    def __init__(self) -> None:
        self.streams: defaultdict[int, dict[int, str]] = defaultdict(dict)  # by context and position; "" if deleted
        self.gone: defaultdict[int, set[int]] = defaultdict(set)  # the positions of those without content, by context
        self._versions: dict[tuple[int, str], dict[int, int]] = {}  # of the others, by context and stream, and position

    def add(self, context: int, position: int, found: Place | None) -> None:
        self.streams[context][position] = found[0] if found else ""
        if found:
            self._versions.setdefault((context, found[0]), {})[position] = found[1]
        else:
            self.gone[context].add(position)

    def forget(self, context: int, position: int) -> None:
        key = context, self.streams[context].pop(position)
        self.gone[context].discard(position)
        if self._versions.get(key, {}).pop(position, None) and not self._versions[key]:
            del self._versions[key]

    def deletion_applied(self, context: int, stream: str, deletions: StreamDeletions) -> None:
        if versions := self._versions.get((context, stream)):
            self.gone[context].update(position for position, version in versions.items() if deletions.hides(version))


class ParkedReasons:
    """The reasons in one partition. Methods raise `DamagedError` on corruption."""

    def __init__(self, index: EventIndex, ranges: RangeReader) -> None:
        self.is_prepared = False  # Whether the last `prepare` has left no event to look up.
        self._index = index
        self._ranges = ranges
        self._known = _KnownEvents()
        self._unknown: dict[tuple[int, int], None] = {}  # `prepare` has yet to look up these contexts and positions.
        index.deletions.on_deletion = self._known.deletion_applied

    def without_erased(self, settle: Settle) -> Settle:
        """Return a settlement without the reasons of events whose content is gone."""
        parks: list[Park] = []

        def add(park: Park) -> None:
            parks.append(replace(park, reason=ERASED_REASON) if self._is_gone(settle.context, park.position) else park)

        self._index.engine.cache.read_each(add, deque(settle.parks))
        return settle._replace(parks=parks)

    def prepare(self) -> None:
        """Look up some of the events that `removals` needs, so that it does not read them all in one turn.

        Within an attempt, it keeps what it has found before a miss.
        """
        self.is_prepared, cost, is_complete = False, 0, not self._unknown
        if is_complete:
            self._find_unknown()

        def look_up(key: tuple[int, int]) -> None:
            nonlocal cost
            if key in self._unknown and cost < PREPARE_COST_MAX:
                context = key[0]
                found, read_cost = self._look_up(*key)
                cost += read_cost
                for position, place in found.items():
                    if (context, position) in self._unknown:
                        del self._unknown[context, position]
                        self._known.add(context, position, place)

        self._index.engine.cache.read_each(look_up, deque(islice(self._unknown, LOOKUPS_MAX)))
        self.is_prepared = is_complete and not self._unknown

    def _find_unknown(self) -> None:
        """Forget the events that are no longer parked, and queue those that need a lookup."""
        parked: defaultdict[int, set[int]] = defaultdict(set)
        for (context, _), state in self._index.groups.items():
            if self._index.deletions.may_affect(context, 1):
                parked[context].update(state.parked)
        for context, known in self._known.streams.items():
            for position in known.keys() - parked.get(context, ()):
                self._known.forget(context, position)
        for context, positions in parked.items():
            unknown = sorted(positions.difference(self._known.streams[context]))
            self._unknown |= dict.fromkeys(zip(repeat(context), unknown))

    def _suspects(self, context: int, parked: Collection[int]) -> set[int]:
        """Return those of a group's parked positions whose events are gone, or have not been looked up."""
        expired = self._index.deletions.watermark(context).position
        suspects = {position for position in parked if position <= expired} if expired else set()
        if self._index.deletions.may_affect(context, 1):
            positions = set(parked)
            suspects |= positions.difference(self._known.streams[context]) | positions & self._known.gone[context]
        return suspects

    def removals(self) -> Iterator[bytes]:
        """Yield the records that replace reasons, for one group at a time. The whole log must be applied."""
        for (context, group), state in self._index.groups.items():
            parks = [
                Park(position, state.parked[position].attempts, ERASED_REASON)
                for position in sorted(self._suspects(context, state.parked))
                if state.parked[position].reason != ERASED_REASON and self._is_gone(context, position)
            ]
            if parks:
                # Without an owner, only a repeated release is accepted. Parking ends a replay, so that is renewed.
                body = pack_operation(
                    Settle(
                        context,
                        group,
                        state.epoch,
                        settled=[],
                        attempts=[],
                        parks=parks,
                        replayed=[],
                        release=state.owner == NO_MEMBER,
                    )
                )
                replays = [park.position for park in parks if state.parked[park.position].replay]
                yield body + (pack_operation(Replay(context, group, replays, discard=False)) if replays else b"")

    def _is_gone(self, context: int, position: int) -> bool:
        deletions = self._index.deletions
        if position <= deletions.watermark(context).position:
            return True
        if not deletions.may_affect(context, 1) or position > self._index.position(context):
            return False
        if position in self._known.streams[context]:
            return position in self._known.gone[context]
        return self._look_up(context, position)[0][position] is None

    def _look_up(self, context: int, position: int) -> tuple[dict[int, Place | None], int]:
        """Return the places of an event and of some that follow it, with None for each whose content is gone.

        The second result is the cost of reading them.
        """
        read = self._ranges.read(self._index, context, position - 1, Selection(), LOOKUP_LIMITS, reverse=False)
        found: dict[int, Place | None] = {position: None}
        for row in unpack_rows(read.frame(), position, read.through):
            positions, _, streams, versions = row.by_event()
            deletions = self._index.deletions.of_streams(context, set(streams))
            for own, stream, version in zip(positions, streams, versions, strict=True):
                found[own] = None if stream in deletions and deletions[stream].hides(version) else (stream, version)
        return found, read.cost
