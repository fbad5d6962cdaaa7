"""The pruning of consumer groups after a split: the leader removes what belongs to sibling partitions.

Each child of a split partition inherits all its parent's group operations, and so the parent's whole group state. For
acknowledgements that is right, because a position means the same in every child. But each failed or parked event and
each *backlog* (a range of one stream's versions that the group must read again) must stay in only one child.
Replicas cannot decide that on their own, because they compact their logs at different times. So the leader decides, and
logs a `Prune` for each group before it serves any.

Applying an operation from a split entry flags its group for that. A prune also ends the old claim, so new members wait
for no lease.

A child lacks the groups of its siblings' ordered contexts, so it may accept a group or park an event that its parent
refused at a limit. Its state then differs from the inherited log snapshots, and it compacts only under one of its own.
"""

from collections.abc import Callable, Generator, Iterable, Iterator

from rewind_cluster.cluster_map import ClusterMap
from rewind_cluster.entry import Entry
from rewind_cluster.group_records import Prune, pack_operation
from rewind_cluster.names import slot
from rewind_node.partition.applied.applying import EventIndex
from rewind_node.partition.applied.group_state import GroupState
from rewind_node.partition.reads.range_reader import RangeReader
from rewind_node.storage.base.page_cache import WAITING

LOOKUPS_PER_TURN = 32  # Each lookup may read an entry of a megabyte.


class GroupPruner:
    """The pruning during one term of leadership. `inherited_index` is the last log index when that began.

    `_steps` is a generator that does the work, and pauses after each lookup, so that it can be spread over many
    iterations (*turns*) of the node's loop. It is None once it has finished.
    """

    def __init__(self, index: EventIndex, ranges: RangeReader, cluster_map: ClusterMap, inherited_index: int) -> None:
        self._index = index
        self._ranges = ranges
        self._map = cluster_map
        self._inherited_index = inherited_index
        self._steps: Iterator[bytes] | None = self._prune_all()

    @staticmethod
    def is_needed(index: EventIndex, unapplied: Iterable[Entry]) -> bool:
        """Return whether a group may need pruning once a new leader has applied its whole log."""
        return any(entry.is_split for entry in unapplied) or _has_unpruned_groups(index)

    @property
    def has_work(self) -> bool:
        """Whether `next_records` can make progress. An earlier leader's entries may have pruned some groups."""
        is_waiting = self in self._index.engine.cache.waits
        return self._steps is not None and not is_waiting and self._index.applied >= self._inherited_index

    @property
    def is_finished(self) -> bool:
        """Whether all groups are pruned in the applied state."""
        return self._steps is None and not _has_unpruned_groups(self._index)

    def next_records(self) -> bytes:
        """Do one turn's work, and return the records to log, perhaps none. Raises `DamagedError`."""
        assert self._steps is not None
        records = [record for _, record in zip(range(LOOKUPS_PER_TURN), self._steps, strict=False)]
        if len(records) < LOOKUPS_PER_TURN:
            self._steps = None
        return b"".join(records)

    def _prune_all(self) -> Iterator[bytes]:
        """Yield `b""` after each lookup, so that the caller can pause there, and a `Prune` record for each group.

        The record lists the group's failed and parked positions that have no event here, and its foreign backlogs.
        """
        for (context, group), state in list(self._index.groups.items()):
            if not state.needs_pruning:
                continue
            missing = []
            for position in sorted({*state.failed, *state.parked}):
                if not (yield from self._when_cached(self._ranges.has_event, self._index, context, position)):
                    missing.append(position)
                yield b""
            foreign = yield from self._when_cached(self._foreign_backlogs, context, state)
            yield pack_operation(Prune(context, group, missing, foreign))

    def _when_cached[T](self, read: Callable[..., T], *arguments: object) -> Generator[bytes, None, T]:
        """Return the result of a lookup, and pause while it waits for the disk."""
        while (result := self._index.engine.cache.attempt(self, read, *arguments)) is WAITING:
            yield b""
        return result

    def _foreign_backlogs(self, context: int, state: GroupState) -> list[str]:
        """Return the streams of a group's backlogs that are in other partitions.

        A stream with events here is this partition's own. One without any may be a sibling's, or all its events may
        have expired, so the hash slot of its name decides. An expired stream keeps its backlog, by which the group
        learns that it has missed events.
        """
        known = self._map.contexts.get(context)
        # All streams of an ordered context have gone to the same child.
        if known is not None and known.partition is not None:
            return []
        streams = [backlog.stream for backlog in state.backlogs if not self._index.head(context, backlog.stream)]
        return [stream for stream in streams if self._map.partition_of_slot(slot(stream)) != self._index.partition]


def _has_unpruned_groups(index: EventIndex) -> bool:
    return any(state.needs_pruning for _, state in index.groups.items())
