"""Bugs of `gone_before`. The scripts in `tests/node/maintenance/test_gone_before.py` find them."""

from planted.plant import Change, Plant
from rewind_node.maintenance import deletion_progress
from rewind_node.maintenance.defragmenter import Defragmenter
from rewind_node.maintenance.deletion_progress import DeletionProgress
from rewind_node.partition.applied.pending_deletions import PendingDeletions


def _plant(name: str, what: str, change: Change) -> Plant:
    return Plant(name, what, "deleted data is still in a node's files after `gone_before`", 12, (), (change,))


PLANTS = (
    _plant(
        "gone by a majority",
        "a leader does not wait for nodes that are down",
        Change(
            DeletionProgress._obstacles,
            """
            - return obstacles
            + files |= dict.fromkeys(obstacles.pop(Stage.DOWN, ()), files.get(state.me.id))
            + return obstacles
            """,
        ),
    ),
    _plant(
        "gone without non-members",
        "a leader asks only the partition's members",
        Change(
            DeletionProgress._obstacles,
            """
            - for node in state.cluster_map.nodes:
            + for node in placement.replicas:
            """,
        ),
    ),
    _plant(
        "gone under an older placement",
        "a leader trusts a report from before the partition moved",
        Change(
            DeletionProgress._obstacles,
            """
            - elif row.placement != placement.index or row.replica != wanted:
            + elif row.replica != wanted:
            """,
        ),
    ),
    _plant(
        "gone by compaction",
        "a node reports a log as defragmented as soon as it is compacted",
        Change(
            Defragmenter.files_reports,
            """
            - defragged = timestamp = 0
            + defragged, timestamp = replica.compacted, 0
            """,
        ),
    ),
    _plant(
        "gone by dropping",
        "a node reports no remains of a replica as soon as its rows are deleted",
        Change(
            Defragmenter._is_clean,
            """
            - return partition not in has_rows and self._note.absent.get(partition) == highest_id(store, partition)
            + return partition not in has_rows
            """,
        ),
    ),
    _plant(
        "gone with later deletions",
        "a `GONE` also covers the deletions after its snapshot",
        Change(
            PendingDeletions.after_gone,
            """
            - since = 0 if self.last <= gone.snapshot else max(self.since, gone.timestamp)
            + since = 0
            """,
        ),
    ),
    _plant(
        "gone before the final watermark",
        "a deleted context counts only from its final watermark on",
        Change(
            deletion_progress.pending_since,
            """
            - index = replica.index
            + return replica.index.snapshots.pending.pending_since(state.cluster_id)
            """,
        ),
    ),
)
