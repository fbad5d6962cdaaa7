"""`rewind-node` with small limits, which kills itself in the middle of a merge or of a compaction.

The first argument says when: `merge` once one merge has interrupted another, or `pass` once a compaction has stored its
progress. With `never` it runs on, and logs where each compaction begins.
"""

import os
import signal
import sys

from rewind_node import __main__ as program
from rewind_node import loop
from rewind_node.partition import data_partition
from rewind_node.partition.deletion import compaction
from rewind_node.storage.index import merge_scheduler, segments

MOMENT = sys.argv.pop(1)
turn, work, walk = loop.turn, segments.Merge.work, compaction.Compaction._walk


def stalling_work(merge, rows_max):
    if merge.row_count and merge._rows_expected >= 1000:
        merge.cost += rows_max
        return False
    return work(merge, min(rows_max, 100))


def logged_walk(self, compacted):
    print(f"a pass begins at {self.resume_index}", flush=True)  # noqa: T201 - into the node's log
    return walk(self, compacted)


def watched_turn(node, *arguments):
    turn(node, *arguments)
    replica, running = node.state.replicas.get(1), node.compactor._running.get(1)
    is_merging = replica is not None and len(replica.index.merges._running) > 1
    if {"merge": is_merging, "pass": running and running.compaction.resume_index > 20, "never": False}[MOMENT]:
        node.state.store.commit()
        os.kill(os.getpid(), signal.SIGKILL)


if __name__ == "__main__":
    data_partition.CHECKPOINT_INTERVAL_US = 100_000
    merge_scheduler.MERGED_AT_ONCE, merge_scheduler.SEGMENT_ROWS_MAX = 2, 20_000
    compaction.SLICE_BYTES, compaction.PROGRESS_BYTES = compaction.ENTRY_COST_BYTES, 1
    compaction.Compaction._walk, loop.turn = logged_walk, watched_turn
    if MOMENT == "merge":
        segments.Merge.work = stalling_work
    program.main()
