"""The invariants of a split, checked by restoring one backup with and without it. No node is started.

* Together the children serve the parent's events, and have its marks. Each has its parent's positions and watermarks.
* Each child of a group's context has the parent's group state, flagged for pruning.
* Each child is complete, and agrees with every snapshot that it has inherited.
"""

from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import Any

from rewind.core.base.rows import Filter, accept_rows
from rewind_cluster.lineage import children
from rewind_cluster.names import CONTROL
from rewind_cluster.protocol.ranges import pack_rows
from rewind_node.partition.applied.applying import EventIndex
from rewind_node.partition.reads.range_reader import Limits, RangeReader
from rewind_node.partition.reads.selection import Selection
from rewind_node.storage.store import Store
from simulator.disasters.logs import restored_store
from simulator.findings import WRONG_RESTORE, Finding

NO_LIMITS = Limits(1 << 30, 1 << 30, 1 << 30)


def check_split(files: Mapping[str, bytes], cluster_id: str, until_us: int) -> Iterator[Finding]:
    """Compare a split restore with an ordinary one."""
    split = 2 + until_us % 2
    whole, parted = (restored_store(files, cluster_id, until_us, each) for each in (1, split))
    for partition in sorted(set(whole.partitions()) - {CONTROL}):
        parent, offspring = _index(whole, partition), [_index(parted, each) for each in children(partition, split)]
        events = sorted(event for child in offspring for event in _events(parted, child))
        groups = [(key, state) for child in offspring for key, state in child.groups.items()]
        flagged = {key: replace(state, needs_pruning=True) for key, state in parent.groups.items()}
        checks = {
            "events": events == _events(whole, parent),
            "marks": sorted(row for child in offspring for row in child.marks.rows()) == parent.marks.rows(),
            "groups": dict(groups).keys() == flagged.keys() and all(state == flagged[key] for key, state in groups),
            "positions": all(child.positions.heads() == parent.positions.heads() for child in offspring),
            "watermarks": all(child.deletions.watermarks == parent.deletions.watermarks for child in offspring),
            "snapshots": all(child.snapshots.is_complete and not child.snapshots.problem for child in offspring),
        }
        if wrong := [name for name, holds in checks.items() if not holds]:
            yield Finding(WRONG_RESTORE, f"split by {split} at {until_us}, partition {partition} has wrong {wrong}")


def _index(store: Store, partition: int) -> EventIndex:
    return EventIndex(partition, store, store.known_state(partition).applied)


def _events(store: Store, index: EventIndex) -> list[tuple[int, int, Any]]:
    """Return context, position and contents of each event that a partition serves."""
    reader, events = RangeReader(store), []
    for context in index.positions.heads():
        after = index.deletions.watermark(context).position
        found = reader.read(index, context, after, Selection(), NO_LIMITS, reverse=False)
        rows = accept_rows(0, [pack_rows(found.rows)], after, found.through, Filter(), deleted=found.deleted)
        events += [(context, event.position, event) for event in rows.events()]
    return events
