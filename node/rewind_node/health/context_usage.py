"""The usage of contexts as this node shows it: on request, in its metrics, and as notes in its status.

Stored bytes are those of the partitions that it leads, so that the sum over all nodes counts each partition once.

That sum is too low while a leader is missing or not scraped, or `rewind_uncounted_partitions` is above 0. The 100
oldest contexts and those with a limit have their own series. The rest share the label `(other)`, as do deleted contexts
until they are compacted.
"""

from collections.abc import Iterable
from itertools import islice

from rewind_cluster.access.grants import gives_any_permission
from rewind_cluster.access.users import User
from rewind_cluster.cluster_map import ContextInfo
from rewind_cluster.planning.limits import format_limit
from rewind_cluster.protocol.usage import ContextUsage, LedPartition, NodeUsage
from rewind_node.base.context_counters import UNUSED
from rewind_node.base.metrics import ContextTable
from rewind_node.partition.data_partition import DataPartition
from rewind_node.state import State

# So many of the oldest contexts have their own series, besides the limited ones. Unlike the largest or busiest, they
# are the same on all nodes and rarely change, so their series can be added up.
LABELLED_OLDEST = 100
OTHERS_LABEL = "(other)"  # No context can have this name.
NEARLY_FULL = 0.9  # of the limit on stored bytes, as in the alert
NOTES_MAX = 10  # More would hide the rest of the status.


def node_usage(state: State, names: Iterable[str], user: User | None = None) -> NodeUsage:
    """Return this node's part of the usage of those contexts that exist, and that the user may see."""
    cluster_map = state.cluster_map
    known = cluster_map.context_numbers
    numbers = {known[name] for name in names if name in known and may_see(user, name)}
    partitions = []
    for replica in _led(state):
        sizes = replica.index.sizes
        stored = sizes.bytes
        found = {number: stored[number] for number in numbers if number in stored}
        partitions.append(LedPartition(replica.partition, replica.raft.term, sizes.is_complete, found))
    return NodeUsage(cluster_map.index, partitions, [_usage(state, cluster_map.contexts[each]) for each in numbers])


def _usage(state: State, context: ContextInfo) -> ContextUsage:
    limits = state.cluster_map.limits.get(context.name)
    counters = state.metrics.contexts.get(context.number, UNUSED)
    return ContextUsage(
        name=context.name,
        number=context.number,
        first_partition=context.partition or 1,
        last_partition=context.partition or len(state.cluster_map.partitions),
        max_bytes=limits.max_bytes if limits else 0,
        rate=limits.rate if limits else 0,
        appends=counters.appends,
        appended_bytes=counters.appended_bytes,
        reads=counters.reads,
        read_bytes=counters.read_bytes,
        subscriptions=counters.subscriptions,
        held_us=counters.held_us,
        refusals=dict(counters.refusals),
    )


def label_contexts(state: State) -> None:
    """Choose the contexts that have their own series, and drop the counters of deleted ones."""
    contexts = state.cluster_map.contexts
    labelled = {*islice(contexts, LABELLED_OLDEST), *state.cluster_map.limited_contexts}
    state.metrics.context_series.follow(labelled, contexts)


def context_table(state: State) -> ContextTable | None:
    """Return the figures for the metrics. The last row has all other contexts, including deleted ones."""
    if state.map is None:
        return None
    contexts, limited = state.map.contexts, state.map.limited_contexts
    label_contexts(state)
    numbers = sorted(state.metrics.context_series.labelled)
    led = [replica.index.sizes for replica in _led(state)]
    limits = [*map(limited.get, numbers), None]
    return ContextTable(
        labels=[*(contexts[number].name for number in numbers), OTHERS_LABEL],
        columns={
            "bytes": state.led_sizes.sums(numbers, led),
            "limit_bytes": [each.max_bytes if each else 0 for each in limits],
            "limit_rate": [each.rate if each else 0 for each in limits],
            **state.metrics.context_series.columns(),
        },
        uncounted_partitions=sum(not sizes.is_complete for sizes in led),
    )


def limit_notes(state: State, user: User | None) -> list[str]:
    """Return notes on the fullest contexts. They need no attention, or one team could block a rolling upgrade."""
    shares = [
        (stored * 100 // limits.max_bytes, limits)
        for number, limits in (state.map.limited_contexts.items() if state.map else ())
        if 0 < NEARLY_FULL * limits.max_bytes < (stored := state.stored_bytes.of(number)) and may_see(user, limits.name)
    ]
    notes = [
        f"context {limits.name} stores {percent} % of its limit of {format_limit(limits.max_bytes)}: "
        "delete events, or raise it with `rewind context limit`"
        for percent, limits in sorted(shares, reverse=True)[:NOTES_MAX]
    ]
    if len(shares) > NOTES_MAX:
        notes.append(f"{len(shares)} contexts in all are full or nearly full: see `rewind context usage`")
    return notes


def may_see(user: User | None, context: str) -> bool:
    """Return whether the status may name a context to a user."""
    return user is None or gives_any_permission(user.grants, context)


def _led(state: State) -> list[DataPartition]:
    """Return the leaders that have applied all entries of their predecessors."""
    leaders = (each for each in state.replicas.values() if isinstance(each, DataPartition) and each.leading)
    return [each for each in leaders if each.raft.log.term_at(each.applied) == each.raft.term]
