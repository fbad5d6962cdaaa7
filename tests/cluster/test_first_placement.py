"""The placement that every node derives from a bootstrap record."""

from collections import Counter
from dataclasses import replace
from uuid import UUID

import msgspec
import pytest

from rewind_cluster import feature_levels
from rewind_cluster.bootstrap import BootstrapRecord
from rewind_cluster.protocol.nodes import NodeInfo

NEW_ID = UUID(int=1, version=4).hex


def record(node_levels: list[int], partitions: int = 16, replicas: int = 3) -> BootstrapRecord:
    nodes = [NodeInfo(f"n{n}", f"n{n}", "h:1", "h:2", "h:3", level=level) for n, level in enumerate(node_levels)]
    return BootstrapRecord.create(NEW_ID, partitions, replicas, tuple(nodes))


def placements(bootstrap_record: BootstrapRecord) -> list[tuple[str, ...]]:
    return [
        bootstrap_record.initial_placement(partition).nodes for partition in range(1, bootstrap_record.partitions + 1)
    ]


@pytest.mark.parametrize("replicas", [1, 3, 4, 5])
def test_replicas_and_leaders_are_even_from_the_bootstrap_on(replicas: int) -> None:
    for count in range(replicas, 16):
        for partitions in (1, 4, 7, 16, 48):
            bootstrap_record = record([feature_levels.EVEN_PLACEMENT] * count, partitions, replicas)

            held = Counter(node for nodes in placements(bootstrap_record) for node in nodes)
            led = Counter(nodes[0] for nodes in placements(bootstrap_record))

            for counts in ([each[node.id] for node in bootstrap_record.nodes] for each in (held, led)):
                assert max(counts) - min(counts) <= 1, (count, partitions)


@pytest.mark.parametrize("old", [feature_levels.FIRST, feature_levels.MARKS])
def test_with_one_older_seed_the_placement_is_the_one_that_older_nodes_derive(old: int) -> None:
    bootstrap_record = record([feature_levels.EVEN_PLACEMENT] * 4 + [old], partitions=3)

    assert placements(bootstrap_record) == [("n1", "n2", "n0"), ("n3", "n1", "n2"), ("n2", "n3", "n4")]


def test_a_record_keeps_its_placement_when_an_older_node_passes_it_on_without_levels() -> None:
    bootstrap_record = record([feature_levels.EVEN_PLACEMENT] * 12)

    passed_on = replace(
        bootstrap_record,
        nodes=tuple(msgspec.structs.replace(node, level=feature_levels.FIRST) for node in bootstrap_record.nodes),
    )

    assert placements(BootstrapRecord.unpack(passed_on.pack())) == placements(bootstrap_record)
