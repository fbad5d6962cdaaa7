"""The status lines of a node whose directory is outdated, or whose replicas have diverged from their leaders."""

from rewind_cluster.util.formatting import listed, shown_time
from rewind_node.state import State
from rewind_node.state.write_counts import Outdated

PARTITIONS_NAMED_MAX = 5  # The others are counted, so that the advice fits into a reported line.


def revert_reasons(state: State) -> list[str]:
    """Return why this node has stopped replicas, a line for each cause."""
    mark = state.write_counts.outdated
    diverged = sorted((partition, repair.diverged) for partition, repair in state.repairs.items() if repair.diverged)
    return [*([_outdated_line(state, mark)] if mark else ()), *([_diverged_line(diverged)] if diverged else ())]


def _outdated_line(state: State, mark: Outdated) -> str:
    fact = f"its data directory has gone back in time, as {mark.witness} has seen"
    time = shown_time(mark.snapshot_us) if mark.snapshot_us else "TIME"
    recover = f"rewind-node recover --cluster {state.cluster_id} --snapshot-time {time}"
    if mark.has_taken_part:
        return (
            f"{fact}, and it has taken part since, so acknowledged events may be lost: copy all data directories, and "
            f"then empty this one, or if that leaves no majority, stop all nodes and run on each: {recover}"
        )
    if any(repair.diverged for repair in state.repairs.values()):
        return f"{fact}; it keeps its data, because a log has diverged"
    if state.discard_failure:
        return f"{fact}; no event is lost, but {state.discard_failure}: stop it, and start it with an empty directory"
    return (
        f"{fact}; it has not taken part since, and rejoins with an empty directory once all partitions have a majority "
        f"without it; if one has none while all nodes are up, keep all disks, stop all nodes and run on each: {recover}"
    )


def _diverged_line(diverged: list[tuple[int, int]]) -> str:
    places = [f"partition {partition} at entry {index}" for partition, index in diverged[:PARTITIONS_NAMED_MAX]]
    if more := len(diverged) - len(places):
        places.append(f"{more} more")
    return (
        f"its log has diverged from the leader's in {listed(places)}, because some node has gone back in time: "
        "acknowledged events may exist only here; copy its data directory, then empty it or use rewind-node recover"
    )
