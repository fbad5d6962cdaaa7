"""Nodes that advertise one host are one failure domain without a label, and an upgrade moves nothing."""

from random import Random

import pytest
from consensus.placed_cluster import PlacedCluster

from rewind_cluster import feature_levels
from rewind_cluster.control_records import SettingChange
from rewind_cluster.names import CONTROL
from rewind_cluster.planning.control_group import next_control_step
from rewind_cluster.protocol.nodes import NodeInfo, labels_with_hosts
from rewind_node.health.attention import domain_risks


def nodes_on(hosts):
    return [
        NodeInfo(f"n{port}", f"n{port}", "h:1", f"{host}:{port}", "h:3", {}, feature_levels.PROGRAM)
        for port, host in enumerate(hosts, 1)
    ]


def risks(cluster):
    rows = [
        {
            "partition": each,
            "replicas": [{"node_id": node, "voter": True} for node in cluster.map.placement(each).nodes],
        }
        for each in cluster.map.partitions
    ]
    return domain_risks(cluster.map, rows)


def control_voters(cluster, membership):
    while step := next_control_step(membership, cluster.map, membership.members, (), min(membership.voters)):
        membership = step
    return membership


@pytest.fixture
def upgraded():
    """Return a cluster that was placed without regard to its hosts."""
    cluster = PlacedCluster(*nodes_on("aaabc"), partitions=4)
    cluster.write(SettingChange("balance", "no"))
    return cluster


def test_a_new_cluster_spreads_its_replicas_over_the_hosts():
    cluster = PlacedCluster(*nodes_on("aabc"), partitions=4)

    cluster.run(Random(1))

    assert risks(cluster) == ([], [], [])
    assert not any({"n1", "n2"} <= set(cluster.map.placement(each).nodes) for each in cluster.map.partitions)


def test_an_existing_cluster_moves_nothing_and_stays_well_until_it_is_balanced(upgraded):
    first = upgraded.map.bootstrap_record.placement(CONTROL)
    assert (upgraded.step(), control_voters(upgraded, first)) == ([], first)
    attention, _, (alert,) = risks(upgraded)
    assert (attention, alert[:24], alert[-19:]) == ([], "host a holds a majority ", "run: rewind balance")

    upgraded.write(SettingChange("balance", "yes"))
    spread = control_voters(upgraded, first)
    upgraded.run(Random(1))

    assert risks(upgraded) == ([], [], [])
    assert {spread.members[each].node for each in spread.voters} == {"n1", "n4", "n5"}
    assert control_voters(upgraded, spread) == spread


def test_a_new_address_starts_no_rebalance(upgraded):
    upgraded.join(*nodes_on("aaabb"))

    assert upgraded.step() == []


def test_labels_win_and_a_local_cluster_gets_none():
    nodes = nodes_on(["a", "a", "b", "b", "c", "127.0.0.1", "127.0.0.1"])
    nodes[0].labels["host"], nodes[2].labels["host"], nodes[3].labels["host"] = "x", "y", "z"

    assert [each.get("host") for each in labels_with_hosts(nodes).values()] == ["x", "x", "y", "z", None, None, None]
