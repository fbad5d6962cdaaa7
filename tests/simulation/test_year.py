"""After a year of changes, a node keeps no more for what has left than after a tenth of it, apart from named limits.

A command's read costs no more either.
"""

from typing import NamedTuple

import pytest
from census import Census
from simulator.short_timeouts import shortened_timeouts
from simulator.year import PERIODS, Year

from rewind_node.maintenance import defragmenter
from rewind_node.storage.base.layout import NODE

# "What a node remembers" in docs/operate/sizing.md names the first four.
REMOVED_NODES = {"ClusterMap.removed", "ClusterMap.known_addresses"}
DELETED_CONTEXTS = {
    "ClusterMap.deleted_at",
    "ClusterMap.deletion_order",
    "ClusterMap.retention_changes",
    "DeletedContexts._watermarks",
    "DeletionTable.checkpointed_watermarks",
    "DeletionTable.contexts",
    "MergeScheduler._expired",
    "PositionIndex.known_heads",
    "TagIndex.starts",
}
SESSIONS = {"Session.runs", "SessionTable.by_recency", "SnapshotState._owners"}
TERMS = {"RaftLog._terms", "RaftLog._term_starts"}
# These have a fixed capacity, which a year does not fill.
BOUNDED = {"Activity._samples", "Handshake._logged_refusals", "RaftLog._cache", "WriteCounts.history"}
# These have the first nodes, the last context, and the groups that have changed since the last checkpoint.
FEW_NAMES = {"BootstrapRecord.nodes", "ControlPartition._proposed_name", "GroupTable._changed"}


class Period(NamedTuple):
    items: dict[str, int]  # of the oldest node
    owners: set[str]  # where any node names something that left in an earlier period
    calls: dict[bool, int]  # of a command's read, by whether the node has the stream cached


@pytest.fixture(scope="module")
def periods():
    with shortened_timeouts(short=True), pytest.MonkeyPatch.context() as patch:
        patch.setattr(defragmenter, "DELAY_US", 1_000_000)
        year, departed, found = Year(seed=1), set(), []
        oldest = year.hosts[0]
        for _ in range(PERIODS):
            year.run_period()
            items = Census(oldest.node).items
            items["the node's stored records"] = len(list(oldest.engine.scan(NODE, b"", b"\xff")))
            owners = Census([host.node for host in year.hosts]).owners_of(departed)
            calls = {each: year.calls_of_a_read(is_cached=each) for each in (True, False)}
            found.append(Period(items, owners, calls))
            departed = set(year.departed)
    assert oldest.starts == 1
    return found


def test_only_the_tables_with_a_named_limit_grow_through_the_year(periods):
    def keeps_growing(table):
        """Compare the first tenth, the middle and the end, because a table also changes with the node's roles."""
        sizes = [each.items[table] for each in periods]
        first, middle, last = sizes[:2], sizes[8:12], sizes[-3:]
        return max(first) < min(middle) and max(middle) < min(last)

    growing = set(filter(keeps_growing, periods[-1].items))

    assert growing - BOUNDED - DELETED_CONTEXTS - SESSIONS - TERMS == REMOVED_NODES


def test_no_other_table_names_a_node_context_or_group_that_has_left(periods):
    owners = {owner for each in periods for owner in each.owners}

    assert owners - BOUNDED - FEW_NAMES == REMOVED_NODES


@pytest.mark.parametrize("is_cached", [True, False])
def test_a_commands_read_of_an_old_stream_costs_at_most_a_tenth_more_than_at_the_start(periods, is_cached):
    calls = [each.calls[is_cached] for each in periods]

    assert max(calls) <= 1.1 * max(calls[:2])
