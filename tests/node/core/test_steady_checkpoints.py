"""The short steps of the steady state keep the stored map, and staggered checkpoints."""

import pytest

from rewind_cluster.feature_levels import PROGRAM
from rewind_cluster.protocol.client_messages import Code, CreateContext
from rewind_node.core.node import MAINTENANCE_INTERVAL_US
from rewind_node.partition.data_partition import CHECKPOINT_INTERVAL_US


def start(make_cluster, partitions=1):
    cluster = make_cluster(3, partitions=partitions).start()
    cluster.turns(1500)
    assert {host.state.map.level for host in cluster.hosts} == {PROGRAM}
    return cluster


def test_a_node_that_is_stopped_restarts_with_the_map_that_it_has_served(make_cluster):
    cluster = start(make_cluster)
    client, leader = cluster.client(), cluster.leader(0)
    client.hello(leader)
    cluster.align(2 * MAINTENANCE_INTERVAL_US, 10_000)
    client.ask(leader, CreateContext, "orders", False, client.deadline_us)
    cluster.until(lambda: all("orders" in host.state.map.context_numbers for host in cluster.hosts), turns=20)

    for host in cluster.hosts:
        host.core.finish()
        host.crash()
        host.start()

    assert ["orders" in host.state.map.context_numbers for host in cluster.hosts] == [True] * 3


@pytest.mark.slow
def test_followers_checkpoints_stay_staggered_after_an_idle_time(make_cluster, named):
    cluster = start(make_cluster, partitions=6)
    client, host = cluster.client(), cluster.hosts[0]
    streams = {cluster.partition_of(name): name for name in map(str, range(100))}
    followed = [host.state.replicas[partition] for partition in streams if cluster.leader(partition) is not host]
    cluster.turns(2 * CHECKPOINT_INTERVAL_US // 1000)
    before = [replica.checkpointed for replica in followed]

    for stream in streams.values():
        assert client.append(stream, named("event"))[0] == Code.OK
    cluster.turns(800)

    assert len(followed) > 2
    assert sum(replica.checkpointed > index for replica, index in zip(followed, before, strict=True)) <= 1
