"""An operation whose answer was lost is sent again: it neither fails on its own effect nor undoes it."""

from random import Random

import pytest
from consensus.placed_cluster import PlacedCluster, node

from rewind_cluster.control_records import NodeState, StateChange
from rewind_cluster.planning.forecast import remarks_on
from rewind_cluster.planning.operations import changes_for


@pytest.fixture
def cluster():
    return PlacedCluster(*(node(f"n{number}") for number in range(1, 6)), partitions=4)


def operate(cluster, verb, arguments):
    changes = changes_for(verb, arguments, cluster.situation)
    remarks_on(verb, arguments, changes, cluster.situation)
    if changes:
        cluster.write(*changes)


def intent(cluster):
    states = {each: cluster.map.state(each) for each in cluster.map.nodes}
    return states, [cluster.map.placement(partition).nodes for partition in cluster.map.partitions]


@pytest.mark.parametrize("is_finished", [False, True])
@pytest.mark.parametrize(
    ("verb", "arguments"),
    [
        ("node remove", {"node": "n2"}),
        ("node remove", {"node": "n2,n3,n4", "replicas": "1"}),
        ("node replace", {"node": "n2", "successor": "n5"}),
        ("node drain", {"node": "n2"}),
        ("partition move", {"partition": "1", "source": "n3", "target": "n5"}),
        ("partition transfer", {"partition": "1", "node": "n1"}),
        ("set", {"name": "replicas", "value": "5"}),
        ("balance", {}),
    ],
)
def test_a_retry_changes_nothing(cluster, verb, arguments, is_finished):
    operate(cluster, verb, arguments)
    if is_finished:
        cluster.run(Random(1))
    before = intent(cluster)

    operate(cluster, verb, arguments)

    assert intent(cluster) == before


def test_a_retried_undrain_does_not_bring_the_namesake_back(cluster):
    cluster.join(node("n6", node_id="old"), node("n6", node_id="new"))
    cluster.write(StateChange("old", NodeState.LEAVING, "new"))

    for _ in range(2):
        operate(cluster, "node undrain", {"node": "n6"})

        assert (cluster.map.state("old"), cluster.map.state("new")) == (NodeState.ACTIVE, NodeState.LEAVING)
