"""The warning of a node whose checkpoints or repairs wait for disk space. Deleted data and merges are only notes."""

from rewind_cluster.util.formatting import partition_list
from rewind_node.health.reports import set_warnings
from rewind_node.partition.data_partition import DataPartition
from rewind_node.state import State


def check_indexes_and_repairs(state: State) -> None:
    """Warn of the checkpoints and repairs that wait for room."""
    indexes = {number: each.index for number, each in state.replicas.items() if isinstance(each, DataPartition)}
    waiting = {
        "write the index": [number for number, index in indexes.items() if index.lacks_room],
        "repair its replica": [number for number, repair in state.repairs.items() if repair.lacks_room],
    }
    lines = [
        f"it has no room to {work} of {partition_list(sorted(partitions))}: free some disk space, or enlarge its volume"
        for work, partitions in waiting.items()
        if partitions
    ]
    if lines or "disk" in state.warnings:
        set_warnings(state, "disk", lines)
