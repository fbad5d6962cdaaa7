"""The sums of contexts' sizes over all partitions."""

from collections import Counter

from node_cores.shared_world import SharedWorld
from simulator.usage import sizes_in_log

from rewind_cluster.protocol.peer_messages import SizesReport
from rewind_node.health import size_reports
from rewind_node.state.stored_bytes import StoredBytes


def test_a_sum_has_only_each_partitions_newest_report_of_the_highest_term():
    stored = StoredBytes()

    for report in (1, 3, {7: 900, 8: 5}), (2, 1, {7: 20}), (1, 4, {7: 100}), (1, 3, {7: 950}):
        stored.record(SizesReport(*report))

    assert (stored.of(7), stored.of(8)) == (120, 0)


def test_rounds_of_bounded_size_bring_all_sizes_to_nodes_that_lack_the_partitions(monkeypatch):
    monkeypatch.setattr(size_reports, "ROUND_SIZES_MAX", 1)
    world, record, by_turn = SharedWorld(partitions=6, replication_factor=1), StoredBytes.record, Counter()
    world.finish(*(world.write(world.stream_in(partition)) for partition in range(1, 7)))

    def counting(stored, report):
        by_turn[stored, world.now_us] += stored is world.leads(report.partition).node.state.stored_bytes
        return record(stored, report)

    monkeypatch.setattr(StoredBytes, "record", counting)
    world.limit(max_bytes="1GB")
    world.wait(1_000_000)

    context = world.team.origin.context
    size = sum(sizes_in_log(world.replica(world.leads(each), each))[context] for each in range(1, 7))
    assert [host.node.state.stored_bytes.of(context) for host in world.hosts[:3]] == [size] * 3
    assert max(by_turn.values()) == 1
