"""Full disks and corrupt data."""

import pytest
from node_cores.operator import becomes_well, operate
from node_storage.corruption import flip

from rewind_cluster.protocol.client_messages import Code
from rewind_node.health.status import status
from rewind_node.storage.base import layout


def stored(host, partition):
    return [data for _, data in host.engine.scan(f"log:{partition}", b"", b"\xff" * 9)]


def test_a_leader_whose_disk_is_full_transfers_leadership_and_appends_continue(cluster, named):
    client = cluster.client()
    partition = cluster.partition_of("order-1")
    client.append("order-1", named("a"), 0)
    full = cluster.leader(partition)

    full.full = True
    new = cluster.until(lambda: (host := cluster.leader(partition)) and host is not full and host)
    client.hello(new)
    answer = client.append("order-1", named("b"), 1, host=new)

    assert answer[0] == Code.OK
    assert all(cluster.leader(number) is not full for number in range(cluster.partitions + 1))


def test_when_all_disks_are_full_appends_are_refused_and_reads_go_on(cluster, named):
    client = cluster.client()
    partition = cluster.partition_of("order-1")
    client.append("order-1", named("a"), 0)
    for host in cluster.hosts:
        host.full = True
    cluster.turns(1000)
    leader = cluster.await_leader(partition)
    client.hello(leader)

    refused = client.append("order-1", named("b"), 1, host=leader)
    read = client.read("order-1")
    for host in cluster.hosts:
        host.full = False
    cluster.turns(1000)
    leader = cluster.await_leader(partition)
    client.hello(leader)
    taken = client.append("order-1", named("b"), 1, host=leader, epoch=2)

    assert refused[0] == Code.STORAGE_FULL
    assert read == ["a"]
    assert taken[0] == Code.OK


def test_nodes_whose_disks_are_all_full_do_not_pass_leaderships_round(cluster):
    for host in cluster.hosts:
        host.full = True
    cluster.turns(1500)
    before = [
        cluster.await_leader(partition).state.leaders.of(partition) for partition in range(cluster.partitions + 1)
    ]

    cluster.turns(5000)

    after = [cluster.await_leader(partition).state.leaders.of(partition) for partition in range(cluster.partitions + 1)]
    assert after == before


def test_when_followers_disks_are_full_the_leader_refuses_before_it_writes(cluster, named):
    client = cluster.client()
    partition = cluster.partition_of("order-1")
    client.append("order-1", named("a"), 0)
    leader = cluster.leader(partition)
    for host in cluster.hosts:
        host.full = host is not leader
    cluster.turns(300)
    last = leader.state.replicas[partition].raft.log.last_index

    refused = client.append("order-1", named("b"), 1, host=leader)

    assert refused[0] == Code.STORAGE_FULL
    assert leader.state.replicas[partition].raft.log.last_index == last


def test_a_checkpoint_and_a_repair_without_room_wait_and_say_so_until_there_is_room(cluster, named, monkeypatch):
    client, partition = cluster.client(), cluster.partition_of("order-1")
    host = next(host for host in cluster.hosts if host is not cluster.leader(partition))

    def waits_for_room_to(work):
        cluster.until(
            lambda: any(f"no room to {work} of partition" in each for each in status(host.state)["attention"])
        )

    with monkeypatch.context() as no_room:
        no_room.setattr(host.engine, "has_room", lambda _: False)
        client.append("order-1", named("a"), 0)
        waits_for_room_to("write the index")
        replica = host.state.replicas[partition]
        assert replica.checkpointed < replica.applied
        flip(host, layout.log_table(partition), layout.U64.pack(replica.applied))
        replica.quarantine("a bit has flipped")
        waits_for_room_to("repair its replica")

    cluster.until(lambda: partition in host.state.replicas and "disk" not in host.state.warnings)
    cluster.until(lambda: host.state.replicas[partition].checkpointed >= replica.applied)


@pytest.mark.parametrize("role", ["leader", "follower"])
def test_a_corrupt_entry_is_not_served_and_is_repaired_from_a_peer(cluster, named, role):
    client = cluster.client()
    partition = cluster.partition_of("order-1")
    for number in range(5):
        client.append("order-1", named(f"e{number}"), number)
    leader = cluster.leader(partition)
    victim = leader if role == "leader" else next(host for host in cluster.hosts if host is not leader)
    cluster.turns(300)
    good = stored(victim, partition)
    victim.crash()
    flip(victim, f"log:{partition}", (3).to_bytes(8))
    victim.start()
    new = cluster.await_leader(partition)
    client.hello(new)
    client.hello(victim)

    with pytest.raises(AssertionError, match=r"DAMAGED|NOT_READY"):
        client.read("order-1", host=victim, fresh=False)
    cluster.until(lambda: partition in victim.state.replicas and not victim.state.repairs)
    cluster.until(lambda: victim.state.replicas[partition].applied >= len(good))

    assert stored(victim, partition)[: len(good)] == good
    assert client.read("order-1", host=victim, fresh=False) == [f"e{number}" for number in range(5)]


@pytest.mark.slow
def test_a_replica_whose_vote_is_corrupt_never_votes_again(cluster, named):
    client = cluster.client()
    partition = cluster.partition_of("order-1")
    client.append("order-1", named("a"), 0)
    victim = next(host for host in cluster.hosts if host is not cluster.leader(partition))
    victim.crash()
    flip(victim, "raft", partition.to_bytes(2))
    cluster.leader(partition).crash()  # A leader would have the replica replaced.

    victim.start()
    cluster.turns(5000)

    assert cluster.leader(partition) is None
    assert victim.state.repairs[partition].unrepairable
    assert any("must be replaced" in line for line in status(victim.state)["reasons"])


@pytest.mark.slow
def test_corrupt_index_rows_are_rebuilt(cluster, named):
    client = cluster.client()
    partition = cluster.partition_of("order-1")
    client.append("order-1", named("a", "b"), 0)
    cluster.turns(12_000)
    victim = next(host for host in cluster.hosts if host is not cluster.leader(partition))
    victim.engine.commit()
    key = next(key for key, _ in victim.engine.scan("streams", b"", b"\xff" * 300))
    flip(victim, "streams", key)
    client.hello(victim)

    with pytest.raises(AssertionError, match=r"NOT_READY|DAMAGED"):
        client.read("order-1", host=victim, fresh=False)
    cluster.until(lambda: partition in victim.state.replicas and victim.state.replicas[partition].applied > 1)
    cluster.turns(500)

    assert client.read("order-1", host=victim, fresh=False) == ["a", "b"]


def test_a_crash_loses_nothing_that_was_acknowledged(make_cluster, named, places_of):
    cluster = make_cluster(3).start()
    client = cluster.client()
    acknowledged = []
    for number in range(30):
        answer = client.append("order-1", named(f"e{number}"), number)
        acknowledged.append(places_of(answer))
        if number % 10 == 9:
            for host in cluster.hosts:
                host.crash()
            for host in cluster.hosts:
                host.start()
            client.hello(cluster.await_leader(cluster.partition_of("order-1")))

    assert acknowledged == [[[number + 1, number + 1]] for number in range(30)]
    assert client.read("order-1") == [f"e{number}" for number in range(30)]


@pytest.mark.parametrize("elsewhere", [33, None])
def test_a_replica_whose_state_is_lost_with_its_key_never_votes_again_and_its_node_starts(cluster, named, elsewhere):
    client = cluster.client()
    partition = cluster.partition_of("order-1")
    client.append("order-1", named("a"), 0)
    victim = next(host for host in cluster.hosts if host is not cluster.leader(partition))
    victim.crash()
    value = victim.engine.get("raft", partition.to_bytes(2))
    victim.engine.delete("raft", [partition.to_bytes(2)])
    if elsewhere is not None:
        victim.engine.put("raft", [(elsewhere.to_bytes(2), value)])
    victim.engine.commit()

    cluster.leader(partition).crash()
    victim.start()
    cluster.turns(5000)

    assert list(victim.state.repairs) == [partition]
    assert victim.state.repairs[partition].unrepairable
    assert victim.state.control is not None
    assert cluster.leader(partition) is None
    assert any("must be replaced" in line for line in status(victim.state)["reasons"])


def test_a_merge_without_room_is_a_note_on_every_node_and_all_is_still_well(cluster):
    waiting, other, _ = cluster.hosts
    cluster.until(lambda: status(other.state)["well"])

    waiting.state.replicas[1].index.merges.postponed[1] = 1 << 63

    cluster.until(lambda: any("no room to merge the index on n1" in each for each in status(other.state)["notes"]))
    assert status(other.state)["well"]


def test_a_full_follower_is_sent_no_appends_in_place_of_one_that_is_down(cluster, named):
    client = cluster.client()
    client.append("order-1", named("a"))
    leader = cluster.leader(cluster.partition_of("order-1"))
    full, down = (host for host in cluster.hosts if host is not leader)
    full.full = True
    down.crash()
    cluster.turns(3000)

    assert client.append("order-1", named("b"))[0] == Code.STORAGE_FULL
    down.start()
    cluster.turns(1000)
    assert client.append("order-1", named("b"), epoch=2)[0] == Code.OK


def test_a_replica_that_has_moved_away_is_deleted_only_once_its_pages_can_be_copied(make_cluster, monkeypatch):
    cluster = make_cluster(4, partitions=1).start()
    becomes_well(cluster)
    source, target = cluster.leader(1), next(host for host in cluster.hosts if 1 not in host.state.replicas)
    source.full = True

    with monkeypatch.context() as no_room:
        no_room.setattr(source.engine, "has_room", lambda _: False)
        operate(cluster, "partition move", partition="1", source=source.name, target=target.name)
        cluster.until(lambda: 1 not in source.state.replicas)
        cluster.turns(3000)
        assert stored(source, 1)

    cluster.until(lambda: 1 not in source.state.store.partitions())
