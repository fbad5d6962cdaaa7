"""The sums of the sizes in the partitions that a node leads."""

from rewind_node.partition.indexes.context_sizes import ContextSizes
from rewind_node.state import led_sizes
from rewind_node.storage.engine.memory_engine import MemoryEngine
from rewind_node.storage.log.store import NodeStore


def test_partitions_are_refreshed_in_turn_and_a_change_of_leaders_or_contexts_counts_at_once(monkeypatch):
    monkeypatch.setattr(led_sizes, "REFRESHED_SIZES_MAX", 2)
    sums, led = led_sizes.LedSizes().sums, [ContextSizes(number, NodeStore(MemoryEngine()), 0) for number in (1, 2, 3)]
    assert sums([7], led) == [0, 0]

    for sizes in led:
        sizes.added.update({7: 10, 8: 1})

    assert [sums([7], led) for _ in range(4)] == [[10, 1], [20, 2], [30, 3], [30, 3]]
    assert sums([7], led[:1]) == [10, 1]
    assert sums([7, 8], led) == [30, 3, 0]
