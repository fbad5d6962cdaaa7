"""Deleted data that may still be in nodes' files, in the status and its notes.

A `Stage` is the step that a partition's deleted data waits for; see `rewind_node.maintenance.deletion_progress`.
"""

from rewind_cluster.clock import microseconds
from rewind_cluster.deletion.progress import Stage
from rewind_cluster.status import DeletionsStatus
from rewind_cluster.util.formatting import listed, shown_time
from rewind_node.maintenance.deletion_progress import all_waiting
from rewind_node.state import State


def deletions_status(state: State) -> DeletionsStatus:
    """Return the partitions whose deleted data may still be in files, as their leaders have last reported."""
    return {
        "waiting": [
            {
                "partition": row.partition,
                "since": shown_time(microseconds(row.since)),
                "age_s": state.age_us(row.since) // 1_000_000,
                "stage": row.stage,
                "nodes": list(row.nodes),
            }
            for row in all_waiting(state)
        ]
    }


def deletions_notes(state: State) -> list[str]:
    """Return a line that names the nodes that lack room. No event is at risk, so it is only a note."""
    names = sorted({node for row in all_waiting(state) if row.stage == Stage.NO_SPACE for node in row.nodes})
    advice = 'enlarge the volume, or see "Shrinking a file without room" in the manual'
    return [f"no room to remove deleted data on {listed(names)}: {advice}"] if names else []
