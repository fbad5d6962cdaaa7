"""`--consistency any` gets events out of real nodes that have lost their majority."""

import json
import shutil

import pytest
from real_nodes.keyed_cluster import command
from waiting import until

import rewind
from rewind import NewEvent

pytestmark = pytest.mark.processes


def test_the_last_of_three_disks_gives_all_events_of_a_named_context(cluster):
    with rewind.connect(cluster.url) as store, store.with_context(store.create_context("shop").name) as shop:
        for number in range(20):
            shop.append(f"order-{number}", NewEvent("Placed", b"{}"))
        shop.append_many([], marks={"mailed": 7})
    cluster.wait_synced()
    before = command("--servers", cluster.servers, "--context", "shop", "export").out
    for node in cluster.nodes[1:]:
        cluster.terminate(node)
        shutil.rmtree(node.directory)
    cluster.start_node(cluster.nodes[1])  # an empty replacement answers too, and knows nothing
    until(lambda: cluster.status_of(cluster.nodes[1]) is not None, "the replacement runs")
    options = ["--servers", cluster.servers, "--timeout", 3]

    contexts = command(*options, "--json", "context", "list", "--consistency", "any")
    exported = command(*options, "--context", "shop", "export", "--consistency", "any")

    assert [json.loads(line)["name"] for line in contexts.out.splitlines()] == ["default", "shop"]
    assert exported.code == 0, exported.err
    assert sorted(exported.out.splitlines()) == sorted(before.splitlines())
    assert len(before.splitlines()) == 21
    assert "the newest events may be missing" in exported.err


def test_a_partition_without_a_reachable_replica_is_named_and_the_others_are_exported(make_cluster):
    cluster = make_cluster(nodes=4, partitions=4).serve()
    survivor = cluster.nodes[0]
    with rewind.connect(cluster.url) as store:
        partitions = {f"s-{n}": store.append(f"s-{n}", NewEvent("T", b"1")).partition for n in range(20)}
        replicas = {
            row["partition"]: {each["node"] for each in row["replicas"]} for row in store.status()["partitions"]
        }
        (lost,) = [partition for partition, nodes in replicas.items() if partition and survivor.name not in nodes]
        own = [row["partition"] for row in store.status()["partitions"] if row["partition"] not in (0, lost)]

    def has_applied_all():
        rows = [row for row in cluster.status_of(survivor)["partitions"] if row["partition"] in own]
        return all(row["in_sync"] and {each["applied"] for each in row["replicas"]} == {row["commit"]} for row in rows)

    until(has_applied_all, "the survivor has applied everything")
    for node in cluster.nodes[1:]:
        cluster.terminate(node)

    exported = command("--servers", cluster.servers, "--timeout", 3, "export", "--consistency", "any")

    assert exported.code == 1
    assert f"no reachable replica gave all of partition {lost};" in exported.err
    streams = {json.loads(line)["stream"] for line in exported.out.splitlines()}
    assert streams == {stream for stream, partition in partitions.items() if partition != lost}
