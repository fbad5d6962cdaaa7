"""The removal of the reasons of parked events whose content is erased, deleted or expired.

A reason is often the text of an exception, which may quote the event. Reasons are stored in the log's group records, in
snapshots and in checkpoints. Compaction removes all group records and snapshots before the snapshot that follows a
deletion. So the leader keeps two rules, by which a reason is gone from the files as soon as its event is:

- Before it logs a snapshot, it replaces those reasons, by parking the events again. Every version applies that alike.
- It logs no reason for an event whose content is gone already.
"""

from collections import deque
from collections.abc import Iterator

from msgspec.structs import replace

from rewind_cluster.deletion.erasure import ERASED_REASON
from rewind_cluster.group_records import Replay, Settle, pack_operation
from rewind_cluster.protocol.group_messages import NO_MEMBER, Park
from rewind_cluster.protocol.ranges import pack_rows, unpack_rows
from rewind_node.partition.applied.applying import EventIndex
from rewind_node.partition.reads.range_reader import Limits, RangeReader
from rewind_node.partition.reads.selection import Selection

PREPARE_COST_MAX = 2 * 1024 * 1024  # The lookups of one turn read this much, which takes about 5 ms.


class ParkedReasons:
    """The reasons in one partition. Methods raise `DamagedError` on corruption."""

    def __init__(self, index: EventIndex, ranges: RangeReader) -> None:
        self.is_prepared = False  # Whether the last `prepare` has left no event to look up.
        self._index = index
        self._ranges = ranges
        # This has the stream and version of parked events by context and position, and None for a deleted event.
        self._versions: dict[tuple[int, int], tuple[str, int] | None] = {}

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
        parked = deque(
            (context, position)
            for (context, _), state in self._index.groups.items()
            if self._index.deletions.may_affect(context, 1)
            for position in state.parked
        )
        self._versions = {key: self._versions[key] for key in parked if key in self._versions}
        self.is_prepared, cost = False, 0

        def look_up(key: tuple[int, int]) -> None:
            nonlocal cost
            if key not in self._versions and cost < PREPARE_COST_MAX:
                self._versions[key], read_cost = self._look_up(*key)
                cost += read_cost
            if found := self._versions.get(key):
                self._index.deletions.of(key[0], found[0])  # `removals` will read this row.

        self._index.engine.cache.read_each(look_up, parked)
        self.is_prepared = cost < PREPARE_COST_MAX

    def removals(self) -> Iterator[bytes]:
        """Yield the records that replace reasons, for one group at a time. The whole log must be applied."""
        for (context, group), state in self._index.groups.items():
            parks = [
                Park(position, parked.attempts, ERASED_REASON)
                for position, parked in sorted(state.parked.items())
                if parked.reason != ERASED_REASON and self._is_gone(context, position)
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
        deletions, key = self._index.deletions, (context, position)
        if position <= deletions.watermark(context).position:
            return True
        if not deletions.may_affect(context, 1) or position > self._index.position(context):
            return False
        found = self._versions[key] if key in self._versions else self._look_up(*key)[0]
        if found is None:
            return True
        stream, version = found
        own = deletions.of(context, stream)
        return own is not None and (version < own.first_version or own.is_erased(version))

    def _look_up(self, context: int, position: int) -> tuple[tuple[str, int] | None, int]:
        """Return the stream and version of the event at a position, if readers get one, and the cost of reading it."""
        found = self._ranges.read(self._index, context, position - 1, Selection(), Limits(1, 1, 1), reverse=False)
        for row in unpack_rows(pack_rows(found.rows), position, found.through):
            for own, _, stream, version in zip(*row.by_event(), strict=True):
                if own == position:
                    return (stream, version), found.cost
        return None, found.cost
