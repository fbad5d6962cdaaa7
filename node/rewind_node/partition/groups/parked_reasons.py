"""The removal of the reasons of parked events whose content is erased, deleted or expired.

A reason is often the text of an exception, which may quote the event. Reasons are stored in the log's group records, in
snapshots and in checkpoints. Compaction removes all group records and snapshots before the snapshot that follows a
deletion. So the leader keeps two rules, by which a reason is gone from the files as soon as its event is:

- Before it logs a snapshot, it replaces those reasons, by parking the events again. Every version applies that alike.
- It logs no reason for an event whose content is gone already.
"""

from collections import defaultdict, deque
from collections.abc import Iterator
from itertools import islice

from msgspec.structs import replace

from rewind_cluster.deletion.erasure import ERASED_REASON
from rewind_cluster.group_records import Replay, Settle, pack_operation
from rewind_cluster.protocol.group_messages import NO_MEMBER, Park
from rewind_cluster.protocol.ranges import pack_rows, unpack_rows
from rewind_node.partition.applied.applying import EventIndex
from rewind_node.partition.reads.range_reader import Limits, RangeReader
from rewind_node.partition.reads.selection import Selection

PREPARE_COST_MAX = 2 * 1024 * 1024  # The lookups of one turn read this much, which takes about 5 ms.
LOOKUPS_MAX = 256  # They are so many at most.
LOOKUP_LIMITS = Limits(256, 64 * 1024, 1)  # A lookup also finds the next events of the entry, which it reads anyway.


class ParkedReasons:
    """The reasons in one partition. Methods raise `DamagedError` on corruption."""

    def __init__(self, index: EventIndex, ranges: RangeReader) -> None:
        self.is_prepared = False  # Whether the last `prepare` has left no event to look up.
        self._index = index
        self._ranges = ranges
        # This has the stream and version of parked events by context and position, and None for a deleted event.
        self._versions: defaultdict[int, dict[int, tuple[str, int] | None]] = defaultdict(dict)
        self._unknown: deque[tuple[int, int]] = deque()  # `prepare` has yet to look up these.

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
        self.is_prepared, cost = False, 0
        parked = None
        if not self._unknown:
            parked = self._parked()
            self._find_unknown(parked)

        def look_up(key: tuple[int, int]) -> None:
            nonlocal cost
            context, position = key
            if position not in self._versions[context] and cost < PREPARE_COST_MAX:
                found, read_cost = self._look_up(context, position)
                self._versions[context] |= found
                cost += read_cost

        self._index.engine.cache.read_each(look_up, deque(islice(self._unknown, LOOKUPS_MAX)))
        while self._unknown and self._unknown[0][1] in self._versions[self._unknown[0][0]]:
            self._unknown.popleft()
        if parked is not None and not self._unknown:
            for context, positions in parked.items():
                self._suspects(context, positions)  # `removals` will read the same rows.
            self.is_prepared = True

    def _parked(self) -> dict[int, set[int]]:
        """Return the positions of the parked events in each context that has lost any events."""
        parked: defaultdict[int, set[int]] = defaultdict(set)
        for (context, _), state in self._index.groups.items():
            if context in self._index.deletions.contexts:
                parked[context].update(state.parked)
        return parked

    def _find_unknown(self, parked: dict[int, set[int]]) -> None:
        """Forget the events that are no longer parked, and queue those that need a lookup."""
        for context, versions in self._versions.items():
            for position in versions.keys() - parked.get(context, ()):
                del versions[position]
        for context, positions in parked.items():
            if self._index.deletions.may_affect(context, 1):
                self._unknown += ((context, each) for each in sorted(positions - self._versions[context].keys()))

    def _suspects(self, context: int, positions: set[int]) -> set[int]:
        """Return those of some positions whose events may be gone. It examines all streams in one call of a filter."""
        deletions, versions = self._index.deletions, self._versions[context]
        expired = deletions.watermark(context).position
        suspects = {position for position in positions if position <= expired} if expired else set()
        if deletions.may_affect(context, 1):
            affected = deletions.of_streams(context, {found[0] for found in versions.values() if found})
            suspects |= positions - versions.keys()
            suspects.update(position for position, found in versions.items() if not found or found[0] in affected)
        return suspects

    def removals(self) -> Iterator[bytes]:
        """Yield the records that replace reasons, for one group at a time. The whole log must be applied."""
        suspects = {context: self._suspects(context, positions) for context, positions in self._parked().items()}
        for (context, group), state in self._index.groups.items():
            parks = [
                Park(position, state.parked[position].attempts, ERASED_REASON)
                for position in sorted(state.parked.keys() & suspects.get(context, ()))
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
        deletions, versions = self._index.deletions, self._versions[context]
        if position <= deletions.watermark(context).position:
            return True
        if not deletions.may_affect(context, 1) or position > self._index.position(context):
            return False
        found = (versions if position in versions else self._look_up(context, position)[0])[position]
        if found is None:
            return True
        stream, version = found
        own = deletions.of(context, stream)
        return own is not None and (version < own.first_version or own.is_erased(version))

    def _look_up(self, context: int, position: int) -> tuple[dict[int, tuple[str, int] | None], int]:
        """Return the stream and version of an event, or None if readers get none, and those of some that follow it.

        The second result is the cost of reading them.
        """
        read = self._ranges.read(self._index, context, position - 1, Selection(), LOOKUP_LIMITS, reverse=False)
        found: dict[int, tuple[str, int] | None] = {position: None}
        for row in unpack_rows(pack_rows(read.rows), position, read.through):
            found |= {own: (stream, version) for own, _, stream, version in zip(*row.by_event(), strict=True)}
        return found, read.cost
