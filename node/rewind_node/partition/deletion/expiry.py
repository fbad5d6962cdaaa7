"""Expiry: which of a context's events a retention policy makes due, and the watermark that removes them.

An event is *due* once it exceeds the policy's age or count. It *expires* when the leader logs a (low) watermark: a
record that removes the context's events up to a position.

These functions only read a replica's applied state. `rewind_node.core.retention` decides when to log a watermark.
"""

from rewind_cluster.clock import COUNTER_BITS
from rewind_cluster.control_records import Retention
from rewind_cluster.deletion.records import LowWatermark
from rewind_cluster.errors import DamagedError
from rewind_node.partition.applied.applying import EventIndex
from rewind_node.partition.reads.range_reader import RangeReader
from rewind_node.storage.log.store import NodeStore


def due_position(index: EventIndex, ranges: RangeReader, retention: Retention, time_us: int) -> int:
    """Return the last position that has expired or is due to, at `time_us`. Time 0 makes nothing due by its age."""
    context = retention.context
    due = index.deletions.watermark(context).position
    if retention.max_events:
        due = max(due, index.position(context) - retention.max_events)
    if retention.max_age_us and time_us > retention.max_age_us:
        due = max(due, ranges.position_at(index, context, ((time_us - retention.max_age_us) << COUNTER_BITS) - 1))
    return due


def watermark_up_to(index: EventIndex, store: NodeStore, context: int, position: int) -> LowWatermark | None:
    """Return the watermark for the entries that lie wholly at or below `position`, or None if it would not advance."""
    expired = index.deletions.watermark(context).position
    while position > expired:
        row = index.positions.row_at(context, position)
        if row is None:
            raise DamagedError(f"context {context} has a hole at position {position} of partition {index.partition}")
        if position == row.last_position:
            first_position, timestamp = store.entry_position_and_timestamp(index.partition, row.index)
            # An entry's events have consecutive timestamps. But a gap (an entry that replaces compacted ones, and has
            # first position 0) has one timestamp for all the events that it replaces.
            return LowWatermark(context, position, row.index, timestamp + (row.count - 1 if first_position else 0))
        position = row.first_position - 1  # The entry has later events too, so try the one before it.
    return None
