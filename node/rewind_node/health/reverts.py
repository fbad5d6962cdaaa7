"""The status lines of a node whose directory is outdated, or whose replicas have diverged from their leaders."""

from rewind_cluster.util.formatting import listed
from rewind_node.formation.revert_detection import SEE_RUNBOOK, runbook_advice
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
    if mark.has_taken_part:
        return f"{fact}, and it has taken part since, so acknowledged events may be lost: {runbook_advice(mark)}"
    if any(repair.diverged for repair in state.repairs.values()):
        return f"{fact}; it keeps its data, because a log has diverged"
    if state.discard_failure:
        return f'{fact}; it cannot rejoin, as {state.discard_failure}: see "A node has lost its data" in the runbook'
    return (
        f"{fact}; it keeps its data until every partition has a majority without it, whose leader has all its events, "
        f"and then rejoins; if this lasts while all nodes are up, {runbook_advice(mark)}"
    )


def _diverged_line(diverged: list[tuple[int, int]]) -> str:
    places = [f"partition {partition} at entry {index}" for partition, index in diverged[:PARTITIONS_NAMED_MAX]]
    if more := len(diverged) - len(places):
        places.append(f"{more} more")
    return (
        f"its log has diverged from the leader's in {listed(places)}, because some node has gone back in time: "
        f"acknowledged events may exist only here; {SEE_RUNBOOK}"
    )
