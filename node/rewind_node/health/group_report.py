"""Consumer groups in the node's metrics and status: lag, parked (dead-lettered) events, and unassigned partitions."""

from collections.abc import Iterator, Mapping
from functools import partial
from itertools import islice

from rewind_cluster.protocol.group_messages import NO_MEMBER
from rewind_cluster.protocol.peer_messages import GroupReport, MembersReport
from rewind_cluster.status import GroupSummary
from rewind_node.network.peers import PeerReport
from rewind_node.partition.data_partition import DataPartition
from rewind_node.state import State
from rewind_node.storage.base.page_cache import Waiting

# A report has at most this many rows. They take at most a fifth of the size limit of a message header, and go to every
# node each second. `group_notes` says when that is not enough.
REPORTED_MAX = 4096
AGE_LOOKUPS = 512  # Measuring ages goes on to the next partition until it has made so many, which take about 10 ms.


def measure_groups(state: State) -> None:
    """Set the gauges of groups: each is the sum over the partitions that this node leads."""
    metrics = state.metrics
    metrics.group_lag_events, metrics.group_parked_events, metrics.group_partitions_idle = {}, {}, {}
    for row in (row for replica in _led(state) for row in _groups_of(replica)):
        name = f"{_context_name(state, row.context)}/{row.group}"
        for gauge, value in (
            (metrics.group_lag_events, row.lag),
            (metrics.group_parked_events, row.parked),
            (metrics.group_partitions_idle, int(row.idle)),
        ):
            gauge[name] = gauge.get(name, 0) + value


def measure_group_ages(state: State) -> None:
    """Set each group's lag in seconds: the highest of the partitions that this node leads.

    This reads their logs. So if many groups lag, the partitions take turns, and the others keep their last figures.
    """
    led = {replica.partition: replica for replica in _led(state)}
    known = {partition: ages for partition, ages in state.metrics.group_ages.items() if partition in led}
    new: dict[int, dict[str, int]] = {partition: {} for partition in led if partition not in known}
    by_partition = state.metrics.group_ages = new | known
    age_us = partial(state.timestamp_ages.age_us, now_us=state.now_us, wall_us=state.clocks.agreed_us(state.now_us))
    lookups = 0

    def measure(replica: DataPartition) -> None:
        nonlocal lookups
        before = by_partition.pop(replica.partition)
        ages = by_partition[replica.partition] = {}
        for (context, group), group_state in replica.index.groups.items():
            name, age_s = f"{_context_name(state, context)}/{group}", 0
            if group_state.lag(replica.index.position(context)) > 0:
                owner, position = ("age", replica.partition, context, group), group_state.settled_through + 1
                stamp = state.store.engine.cache.attempt(owner, _timestamp_at, state, replica, context, position)
                age_s = before.get(name, 0) if isinstance(stamp, Waiting) else age_us(stamp) // 10**6
                lookups += 1
            ages[name] = age_s

    for partition in list(by_partition):
        if lookups < AGE_LOOKUPS:
            led[partition].guard(measure, led[partition])
    highest = state.metrics.group_lag_s = {}
    for ages in by_partition.values():
        for name, age_s in ages.items():
            highest[name] = max(highest.get(name, 0), age_s)


def _timestamp_at(state: State, replica: DataPartition, context: int, position: int) -> int:
    """Return a position's timestamp. For one that has expired, only that of the newest expired event is known."""
    watermark = replica.index.deletions.watermark(context)
    if position <= watermark.position:
        return watermark.timestamp
    return state.ranges.timestamp_at(replica.index, context, position)


def groups_led(state: State) -> list[GroupReport]:
    """Return the state of the groups in the partitions that this node leads."""
    return list(islice((row for replica in _led(state) for row in _groups_of(replica)), REPORTED_MAX))


def group_members(state: State) -> list[MembersReport]:
    """Return the number of members of the groups that this node coordinates."""
    return list(islice(_members(state), REPORTED_MAX))


def _members(state: State) -> Iterator[MembersReport]:
    handlers = [replica.group_handler for replica in _led(state)]
    counts = [handler.coordinator.member_counts(state.now_us) for handler in handlers if handler is not None]
    return (MembersReport(*key, count) for each in counts for key, count in each.items())


def group_notes(state: State, reports: Mapping[str, PeerReport]) -> list[str]:
    """Return a note if the report of another node has no room for all its groups."""
    names = sorted(
        state.name_of(node)
        for node, each in reports.items()
        if max(len(each.status.groups or ()), len(each.status.members or ())) >= REPORTED_MAX
    )
    note = (
        f"the figures of groups may be too low here, because the reports of {', '.join(names)} have no room for all; "
        "`rewind group list` and the metrics are complete"
    )
    return [note] if names else []


def group_rows(state: State, reports: Mapping[str, PeerReport]) -> list[GroupSummary]:
    """Return the cluster's groups, from their leaders' reports, or from the local replicas where none is reported."""
    known = [row for each in state.replicas.values() if isinstance(each, DataPartition) for row in _groups_of(each)]
    members = {(each.context, each.group): each.members for each in _members(state)}
    for report in reports.values():
        known += report.status.groups or ()
        members |= {(each.context, each.group): each.members for each in report.status.members or ()}
    rows: dict[tuple[int, str], GroupSummary] = {}
    # A leader's report comes later in `known`, and so replaces the local follower's row for the same partition.
    for each in {(each.partition, each.context, each.group): each for each in known}.values():
        key = each.context, each.group
        if (row := rows.get(key)) is None:
            row = rows[key] = {
                "context": _context_name(state, each.context),
                "group": each.group,
                "partitions": 0,
                "idle": 0,
                "members": members.get(key, 0),
                "lag": 0,
                "parked": 0,
            }
        row["partitions"] += 1
        row["idle"] += each.idle
        row["lag"] += each.lag
        row["parked"] += each.parked
    return [rows[key] for key in sorted(rows)]


def _led(state: State) -> list[DataPartition]:
    return [each for each in state.replicas.values() if isinstance(each, DataPartition) and each.leading]


def _context_name(state: State, context: int) -> str:
    known = state.map.contexts.get(context) if state.map is not None else None
    return known.name if known is not None else str(context)


def _groups_of(replica: DataPartition) -> list[GroupReport]:
    rows: list[GroupReport] = []
    handler = replica.group_handler

    def collect() -> None:
        for key, group in replica.index.groups.items():
            lag = group.lag(replica.index.position(key[0]))
            idle = group.owner == NO_MEMBER or (handler is not None and not handler.is_alive(key))
            rows.append(GroupReport(replica.partition, *key, lag, len(group.parked), idle))

    replica.guard(collect)
    return rows
