"""The invariants of a split, checked by restoring one backup with and without it. No node is started.

* Together the children serve the parent's events, and have its marks. Each has its parent's positions and watermarks.
* Each child of a group's context has the parent's group state, flagged for pruning. A parked event's reason is only in
  the child that has the event.
* Each child is complete, and agrees with every snapshot that it has inherited.
"""

from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import Any

from rewind.core.base.rows import Filter, accept_rows
from rewind_cluster.deletion.erasure import ERASED_REASON
from rewind_cluster.lineage import children
from rewind_cluster.names import CONTROL
from rewind_node.partition.applied.applying import EventIndex
from rewind_node.partition.applied.group_state import VANISHED, GroupState
from rewind_node.partition.reads.range_reader import Limits, RangeReader
from rewind_node.partition.reads.selection import Selection
from rewind_node.storage.log.store import NodeStore
from simulator.disasters.logs import restored_store
from simulator.findings import WRONG_RESTORE, Finding

NO_LIMITS = Limits(1 << 30, 1 << 30, 1 << 30)


def check_split(files: Mapping[str, bytes], cluster_id: str, until_us: int) -> Iterator[Finding]:
    """Compare a split restore with an ordinary one."""
    split = 2 + until_us % 2
    whole, parted = (restored_store(files, cluster_id, until_us, each) for each in (1, split))
    for partition in sorted(set(whole.partitions()) - {CONTROL}):
        parent, offspring = _index(whole, partition), [_index(parted, each) for each in children(partition, split)]
        served = [(child, event) for child in offspring for event in _events(parted, child)]
        events = sorted(event for _, event in served)
        owners = {(context, position): child for child, (context, position, _) in served}
        groups = [(key, state, child) for child in offspring for key, state in child.groups.items()]
        inherited = dict(parent.groups.items())
        checks = {
            "events": events == _events(whole, parent),
            "marks": sorted(row for child in offspring for row in child.marks.rows()) == parent.marks.rows(),
            "groups": {key for key, _, _ in groups} == inherited.keys()
            and all(state == _share(inherited[key], key[0], child, state, owners) for key, state, child in groups),
            "positions": all(child.positions.heads() == parent.positions.heads() for child in offspring),
            "watermarks": all(child.deletions.watermarks == parent.deletions.watermarks for child in offspring),
            "snapshots": all(child.snapshots.is_complete and not child.snapshots.problem for child in offspring),
        }
        if wrong := [name for name, holds in checks.items() if not holds]:
            yield Finding(WRONG_RESTORE, f"split by {split} at {until_us}, partition {partition} has wrong {wrong}")


def _share(
    whole: GroupState, context: int, child: EventIndex, found: GroupState, owners: Mapping[tuple[int, int], EventIndex]
) -> GroupState:
    """Return the state that a child must have. No child serves a deleted event, so `found` may lack its reason."""
    parked = {}
    for position, row in whole.parked.items():
        owner, without = owners.get((context, position)), row._replace(reason=ERASED_REASON)
        is_removed = found.parked.get(position) == without if owner is None else owner is not child
        parked[position] = without if is_removed and not row.reason.startswith(VANISHED) else row
    return replace(whole, parked=parked, needs_pruning=True)


def _index(store: NodeStore, partition: int) -> EventIndex:
    return EventIndex(partition, store, store.known_state(partition).applied)


def _events(store: NodeStore, index: EventIndex) -> list[tuple[int, int, Any]]:
    """Return context, position and contents of each event that a partition serves."""
    reader, events = RangeReader(store), []
    for context in index.positions.heads():
        after = index.deletions.watermark(context).position
        found = reader.read(index, context, after, Selection(), NO_LIMITS, reverse=False)
        rows = accept_rows(0, [found.frame()], after, found.through, Filter(), deleted=found.deleted)
        events += [(context, event.position, event) for event in rows.events()]
    return events
