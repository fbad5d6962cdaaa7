"""Request metrics, which must match the replies that clients got."""

from rewind_cluster.protocol.client_messages import Code, GetVersion
from rewind_node.health.status import status


def appended(cluster) -> int:
    return sum(host.state.metrics.events_appended for host in cluster.hosts if host.node is not None)


def refused(cluster) -> dict[str, int]:
    counts = {}
    for host in cluster.hosts:
        for reason, count in host.state.metrics.refusals.items():
            counts[reason] = counts.get(reason, 0) + count
    return counts


def test_events_are_counted_once_when_they_are_acknowledged_and_not_when_refused(cluster, named):
    client = cluster.client()

    client.append("order-1", named("a", "b"), 0, sequence=1)
    client.append("order-1", named("a", "b"), 0, sequence=1, is_open=True)
    client.append("order-1", named("c"), 7, sequence=2)
    cluster.turns(500)

    assert appended(cluster) == 2
    partition = cluster.partition_of("order-1")
    assert cluster.leader(partition).state.metrics.partition_events[partition] == 2


def test_a_new_leader_does_not_count_what_the_one_before_has_counted(cluster, named):
    client = cluster.client()
    client.append("order-1", named("a", "b"), 0)
    partition = cluster.partition_of("order-1")
    old = cluster.leader(partition)

    old.core.drain()
    cluster.until(lambda: cluster.leader(partition) not in (None, old))
    cluster.turns(500)

    assert appended(cluster) == 2


def test_every_status_shows_the_hot_partition_also_after_a_leadership_transfer(cluster, named):
    cluster.client().append("order-1", named("a", "b"), 0)
    partition = cluster.partition_of("order-1")
    old = cluster.leader(partition)

    old.core.drain()
    cluster.until(lambda: cluster.leader(partition) not in (None, old))
    cluster.turns(1100)

    for host in cluster.hosts:
        assert [row["partition"] for row in status(host.state)["partitions"] if row["events_per_second"]] == [partition]


def test_refused_appends_are_counted_by_reason(cluster, named):
    client = cluster.client()
    partition = cluster.partition_of("order-1")

    client.append("order-1", named("a"), 1)
    for host in cluster.hosts:
        host.full = True
    client.append("order-1", named("b"), 0)
    follower = next(host for host in cluster.hosts if host is not cluster.leader(partition))
    client.hello(follower)
    client.append("order-1", named("c"), 0, host=follower, epoch=2)

    assert refused(cluster) == {"wrong_version": 1, "storage_full": 1, "not_leader": 1}


def test_refused_reads_are_counted_by_reason(cluster):
    client = cluster.client()
    partition = cluster.partition_of("order-1")
    leader = cluster.leader(partition)
    client.hello(leader)

    answer, _ = client.ask(
        leader, GetVersion, partition=partition, context=1, stream="order-1", fresh=True, at_least=99
    )

    assert answer.code == Code.BEYOND_HEAD
    assert refused(cluster) == {"beyond_head": 1}
