"""A new leader accepts requests at once, unless it still has entries to apply."""

import pytest

from rewind_cluster.raft.elections import Role
from rewind_node.partition import replica as replica_module


def elected(cluster, partition):
    """Return the replica of a partition that has been elected, whether it serves already or not."""
    found = (host.state.replicas.get(partition) for host in cluster.hosts if host.node is not None)
    return next((replica for replica in found if replica is not None and replica.raft.role is Role.LEADER), None)


def test_a_follower_that_kept_up_takes_requests_as_soon_as_it_is_elected(cluster, named):
    partition = cluster.partition_of("order-1")
    cluster.client().append("order-1", named("a"), 0)
    cluster.leader(partition).crash()

    new = cluster.until(lambda: elected(cluster, partition))

    assert new.leading
    assert not new.raft.committed_in_term


def test_a_replica_that_was_started_with_much_to_apply_takes_requests_when_it_has(make_cluster, named, monkeypatch):
    cluster = make_cluster(1, partitions=1, factor=1).start()
    client = cluster.client()
    for number in range(20):
        client.append("order-1", named(f"e{number}"), number)
    (host,) = cluster.hosts
    last_index = host.state.replicas[1].raft.log.last_index
    host.crash()
    monkeypatch.setattr(replica_module, "APPLY_BYTES_MAX", 1)  # an entry a turn

    host.start()
    new = cluster.until(lambda: elected(cluster, 1))
    at_first = new.applied
    cluster.until(lambda: new.leading)

    assert at_first < last_index
    assert new.applied > last_index
    client.hello(host)
    assert client.version("order-1") == 20


@pytest.fixture
def slow_to_apply(monkeypatch):
    """Make replicas apply one entry per turn, and count five unapplied entries as far behind."""
    monkeypatch.setattr(replica_module, "APPLY_BYTES_MAX", 1)
    monkeypatch.setattr(replica_module, "BEHIND_ENTRIES_MAX", 5)


def written(cluster, named, count):
    """Append to a stream repeatedly, and return its partition."""
    client = cluster.client()
    for number in range(count):
        client.append("order-1", named(f"e{number}"), number)
    return cluster.partition_of("order-1")


@pytest.mark.usefixtures("slow_to_apply")
def test_a_replica_elected_with_much_to_apply_transfers_leadership(cluster, named):
    partition = written(cluster, named, 100)
    old = cluster.leader(partition)
    behind = next(host for host in cluster.hosts if host is not old)
    behind.crash()
    behind.start()
    started_us = cluster.now_us
    replica = behind.state.replicas[partition]
    leader = old.state.replicas[partition].raft
    cluster.until(lambda: leader.progress(replica.raft.replica).heard_us > started_us)
    old.state.touch(old.state.replicas[partition]).raft.transfer(replica.raft.replica, cluster.now_us)

    cluster.until(lambda: elected(cluster, partition) is replica)
    cluster.until(lambda: (new := elected(cluster, partition)) and new.leading)

    assert elected(cluster, partition) is not replica
    assert replica.applied < replica.raft.commit - 5


@pytest.mark.slow
@pytest.mark.usefixtures("slow_to_apply")
def test_replicas_that_all_have_much_to_apply_do_not_pass_leadership_round(cluster, named):
    partition = written(cluster, named, 200)
    term = cluster.leader(partition).state.replicas[partition].raft.term
    for host in cluster.hosts:
        host.crash()
    for host in cluster.hosts:
        host.start()

    leader = cluster.until(lambda: (new := elected(cluster, partition)) and new.leading and new)

    assert leader.raft.term <= term + 10


@pytest.mark.slow
def test_a_node_knows_of_every_replica_when_it_needs_its_next_turn(cluster, named):
    """The node asks a replica only after that replica's turns, so nothing else may make the answer earlier.

    A steady follower's heartbeats make it later without a turn. That costs one needless turn for each election timeout.
    Its committed entries may wait for the node's periodic work, because it has no readers.
    """
    client = cluster.client()
    partition = cluster.partition_of("order-1")
    client.append("order-1", named("a"), 0, sequence=1)
    old = cluster.leader(partition)

    def turns(count):
        for _ in range(count):
            cluster.turns(1)
            for host in cluster.hosts:
                if host.node is not None:
                    core = host.core
                    asked_again = {
                        number: each.end_turn(core.state.now_us) for number, each in core.state.replicas.items()
                    }
                    assert core.replicas.deadlines.keys() == asked_again.keys()
                    for number, replica in core.state.replicas.items():
                        stored_us = core.replicas.deadlines[number]
                        assert stored_us <= replica.raft.deadline_us
                        assert stored_us == asked_again[number] or not replica.leading

    turns(500)
    old.crash()
    turns(3000)
    new = cluster.await_leader(partition)
    client.hello(new)
    client.append("order-1", named("b"), 1, sequence=2, host=new, epoch=2)
    old.start()
    turns(1500)
    new.core.drain()
    turns(1500)


def test_a_node_that_is_alone_counts_its_elections_though_it_wins_them_at_once(make_cluster):
    cluster = make_cluster(1).start()

    core = cluster.hosts[0].core

    assert core.state.metrics.elections_started == len(core.state.replicas)


def test_only_another_leader_counts_as_a_change(cluster):
    partition = 1
    old = cluster.leader(partition)
    witness = next(host for host in cluster.hosts if host is not old)
    at_first = witness.state.metrics.leader_changes
    led = sum(replica.raft.role is Role.LEADER for replica in old.state.replicas.values())

    old.crash()
    cluster.until(lambda: all(cluster.leader(number) for number in witness.state.replicas))
    cluster.turns(500)

    assert (at_first, witness.state.metrics.leader_changes) == (0, led)


def test_a_node_that_stops_leaves_its_leaderships_to_all_others(make_cluster):
    cluster = make_cluster(3, partitions=12).start()
    first, *others = cluster.hosts
    before = [host.core.leads for host in others]

    first.core.drain()
    cluster.until(lambda: first.core.leads == 0 and sum(host.core.leads for host in others) == 13)

    gained = [host.core.leads - led for host, led in zip(others, before, strict=True)]
    assert max(gained) - min(gained) <= 1


@pytest.mark.parametrize("place", [0, 1])
def test_a_node_that_stops_transfers_leadership_to_a_responsive_follower(cluster, named, place):
    partition = written(cluster, named, 1)
    leader = cluster.leader(partition)
    hung = [host for host in cluster.hosts if host is not leader][place]
    hung.paused = True
    client = cluster.client()
    for number in range(1, 31):
        client.append("order-1", named(f"late{number}"), number)
        cluster.turns(
            10
        )  # it is hung for less than an election timeout, and lacks less than `CAUGHT_UP_LAG_MAX` entries

    began_us = cluster.now_us
    leader.core.drain()
    cluster.until(lambda: cluster.leader(partition) not in (None, leader))

    assert cluster.now_us - began_us < 100_000
