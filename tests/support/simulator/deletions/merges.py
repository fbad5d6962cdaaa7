"""The limits of the stream index in deletion runs. Each seed draws its own, so that short logs have long merges.

Merges then interrupt each other, reach the cap, and run while their segments expire and their nodes crash.
"""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from itertools import count
from unittest.mock import patch

from rewind_node.maintenance import index_writer
from rewind_node.partition import replica
from rewind_node.storage.index import merge_scheduler, segment_catalogue, stream_blocks
from rewind_node.storage.index.merge_scheduler import MergeScheduler
from rewind_node.storage.index.segments import Merge
from simulator.randomness import source
from simulator.world import World

SMALL_MERGE_ROWS = 12  # Only larger merges are slowed.
CHOICES = (
    (merge_scheduler, "MERGED_AT_ONCE", (2, 2, 3)),
    (merge_scheduler, "SEGMENT_ROWS_MAX", (40, merge_scheduler.SEGMENT_ROWS_MAX)),
    (segment_catalogue, "LOADED_ROWS_MAX", (0, 20)),
    (stream_blocks, "VALUE_BYTES_MAX", (700, stream_blocks.VALUE_BYTES_MAX)),
    (index_writer, "DELAY_US", (0, 2_000_000, 2_000_000)),
    (replica, "APPLY_ROWS_MAX", (4, replica.APPLY_ROWS_MAX)),
    (replica, "APPLY_SLICE_BYTES", (500, replica.APPLY_SLICE_BYTES)),
)


@contextmanager
def long_merges(world: World, seed: int) -> Iterator[None]:
    """Apply a seed's limits within the block, and count the merges in a world's tally."""
    work, add_merge, calls = Merge.work, MergeScheduler._add_merge, count()
    slowness = source(seed, "slowness of merges").choice((1, 60, 200))

    def slow_work(merge: Merge, rows_max: int) -> bool:
        if merge._rows_expected > SMALL_MERGE_ROWS and next(calls) % slowness:
            merge.cost += rows_max
            return False
        return work(merge, rows_max)

    def counted_add_merge(scheduler: MergeScheduler, *arguments: object) -> None:
        world.tally["merges that interrupt another" if scheduler._running else "merges"] += 1
        add_merge(scheduler, *arguments)

    with ExitStack() as stack:
        for owner, name, values in CHOICES:
            stack.enter_context(patch.object(owner, name, source(seed, name).choice(values)))
        stack.enter_context(patch.object(Merge, "work", slow_work))
        stack.enter_context(patch.object(MergeScheduler, "_add_merge", counted_add_merge))
        yield
