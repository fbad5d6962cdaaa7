"""The label `lead=no` in the planner and in operations."""

from collections import Counter
from random import Random

import pytest
from consensus.placed_cluster import PlacedCluster, node

from rewind_cluster.errors import InvalidArgumentError
from rewind_cluster.planning.forecast import Forecast
from rewind_cluster.planning.layout import Layout
from rewind_cluster.planning.operations import changes_for


def cluster_of(near, far, **options):
    nodes = [node(f"near{number}") for number in range(near)]
    return PlacedCluster(*nodes, *(node(f"far{number}", lead="no") for number in range(far)), **options)


def carry_out(cluster, verb, **arguments):
    cluster.write(*changes_for(verb, arguments, cluster.situation))
    cluster.run(Random(1))


def preferred(cluster):
    return Counter(cluster.map.placement(partition).nodes[0] for partition in cluster.map.partitions)


def test_a_rebalance_spreads_the_leaders_over_the_nodes_without_the_label_as_its_plan_says():
    cluster = cluster_of(2, 1, partitions=100)
    forecast = Forecast(cluster.situation, changes_for("balance", {}, cluster.situation))
    while forecast.advance():
        pass

    carry_out(cluster, "balance")

    assert set(forecast.leaders.values()) == {"near0", "near1"}
    assert preferred(cluster) == {"near0": 50, "near1": 50}
    assert not cluster.map.settings.balance


@pytest.mark.parametrize("seed", range(20))
def test_a_rebalance_ends_with_a_labelled_leader_only_where_all_replicas_have_the_label(seed):
    random = Random(seed)
    cluster = cluster_of(random.randint(0, 3), random.randint(3, 5), partitions=random.randint(1, 20))
    cluster.join(node("late", **random.choice(({}, {"lead": "no"}))))

    cluster.run(random)

    assert not cluster.map.settings.balance
    for nodes in (cluster.map.placement(partition).nodes for partition in cluster.map.partitions):
        assert not cluster.map.nodes[nodes[0]].labels or all(cluster.map.nodes[each].labels for each in nodes)


def test_a_transfer_to_a_labelled_node_is_refused_unless_no_other_could_lead():
    cluster = cluster_of(1, 2)

    with pytest.raises(InvalidArgumentError, match="far1 has the label lead=no"):
        carry_out(cluster, "partition transfer", partition="1", node="far1")
    carry_out(cluster, "node drain", node="near0")
    carry_out(cluster, "partition transfer", partition="1", node="far1")

    assert cluster.map.placement(1).nodes[0] == "far1"


def test_a_replica_that_is_moved_to_a_node_without_the_label_makes_that_the_leader():
    cluster = cluster_of(1, 3, partitions=4)
    partition = next(each for each in cluster.map.partitions if "near0" not in cluster.map.placement(each).nodes)

    carry_out(cluster, "partition move", partition=str(partition), source="far2", target="near0")

    assert Layout(cluster.situation).leader_order(partition) == ("near0",)


def test_a_drained_node_is_not_preferred_in_place_of_a_labelled_one():
    cluster = cluster_of(2, 1, partitions=6)
    cluster.write(*changes_for("node drain", {"node": "near0"}, cluster.situation))
    layout = Layout(cluster.situation)

    led_from_afar = [partition for partition, nodes in layout.placements.items() if nodes[0] == "far0"]

    assert {layout.leader_order(partition)[0] for partition in led_from_afar} == {"near1"}
