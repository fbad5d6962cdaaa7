"""Consumer groups in the node's metrics and status: how far they lag, what they have parked, what nobody consumes."""

from typing import Any, NamedTuple

from rewind_cluster.group_messages import NO_MEMBER
from rewind_node.partition.data_partition import DataPartition
from rewind_node.state import State

TOLD_MAX = 4096  # rows in a report, all groups of forty full partitions: with the longest names a fifth of a header


class Standing(NamedTuple):
    """Where a group stands in one partition."""

    partition: int
    context: int
    group: str
    lag: int
    parked: int


def measure_groups(state: State) -> None:
    """Set the gauges of groups: each is the sum over the partitions that this node leads."""
    metrics = state.metrics
    metrics.group_lag_events, metrics.group_parked_events, metrics.group_partitions_idle = {}, {}, {}
    for replica in state.replicas.values():
        if isinstance(replica, DataPartition) and replica.leading and not replica.guard(_measure, state, replica):
            state.touch(replica)  # it has met damage


def _measure(state: State, replica: DataPartition) -> None:
    metrics, desk = state.metrics, replica.group_desk
    for (context, group), found in replica.index.groups.items():
        known = state.map.contexts.get(context) if state.map is not None else None
        name = f"{known.name if known is not None else context}/{group}"
        lag = replica.index.position(context) - found.checkpoint - found.settled_count
        idle = found.owner == NO_MEMBER or (desk is not None and not desk.is_alive((context, group)))
        for gauge, value in (
            (metrics.group_lag_events, lag),
            (metrics.group_parked_events, len(found.parked)),
            (metrics.group_partitions_idle, int(idle)),
        ):
            gauge[name] = gauge.get(name, 0) + value


def groups_told(state: State) -> list[Standing]:
    """Return where groups stand in the partitions that this node leads, and of which some node has no replica."""
    if state.map is None:
        return []
    return [
        standing
        for partition, replica in state.replicas.items()
        if isinstance(replica, DataPartition)
        and replica.leading
        and len(state.map.replica_nodes(partition)) < len(state.map.nodes)
        for standing in _standings(state, replica)
    ][:TOLD_MAX]


def group_rows(state: State) -> list[dict[str, Any]]:
    """Return where groups stand in the cluster: by their leaders' word where they tell it, else by the replicas here.

    `partitions`: how many have a state of the group.
    """
    own = [each for each in state.replicas.values() if isinstance(each, DataPartition)]
    standings = [standing for replica in own for standing in _standings(state, replica)]
    standings += [Standing(*row) for each in state.peers.current_reports(state.now_us).values() for row in each.groups]
    rows: dict[tuple[int, str], dict[str, Any]] = {}
    for each in {(each.partition, each.context, each.group): each for each in standings}.values():
        known = state.map.contexts.get(each.context) if state.map is not None else None
        name = known.name if known is not None else str(each.context)
        row = rows.setdefault(
            (each.context, each.group), {"context": name, "group": each.group, "partitions": 0, "lag": 0, "parked": 0}
        )
        row["partitions"] += 1
        row["lag"] += each.lag
        row["parked"] += each.parked
    return [rows[key] for key in sorted(rows)]


def _standings(state: State, replica: DataPartition) -> list[Standing]:
    standings: list[Standing] = []

    def gather() -> None:
        for (context, group), found in replica.index.groups.items():
            lag = replica.index.position(context) - found.checkpoint - found.settled_count
            standings.append(Standing(replica.partition, context, group, lag, len(found.parked)))

    if not replica.guard(gather):
        state.touch(replica)  # it has met damage
    return standings
